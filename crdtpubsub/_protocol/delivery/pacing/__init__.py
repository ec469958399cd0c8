"""Lets a slow reader slow its publishers, so that its queue need not drop.

A queue above its *mark* gives each node that publishes to it *credit*, and adds half of what its
reader takes. So the queue shrinks while messages keep flowing, and below the mark it lifts the
limit. A mere stop signal would starve the middle of a pipeline, which would then look stalled.

The rule: a message without credit is sent to nobody yet. It waits in the line of its channel or
address, so the links keep flowing, and any number of concurrent callers overrun no queue.

Nobody waits for a queue in these cases. It drops once it is full:

    case                                                           decided by
    most readers of the channel, and at least three, keep up       `grants`, unless it insists
    its reader has taken nothing for `resume_s`                    `granter`
    its node has ended, or has sent no credit for `LAPSE_S`        `grants`
    its reader is the caller, or waits for the caller's own queue  `lines`
    the caller cannot wait                                         `lines`

The parts, each of which imports only those below it:

    service   `Pacing`, which assembles the parts
    lines     the publisher: lets messages wait, and sends them in order
    grants    the publisher: its credit, and the messages to which that applies
    granter   the reader's node: watches the queues above their mark, and gives credit
    reader    what these parts need from a real or a simulated node

The record is `ReaderCredit`. It is not resent. If the first is lost, the publisher's next messages
cause another. If a later one is, the queue shrinks below its mark or the credit lapses, and either
ends the wait.
"""
