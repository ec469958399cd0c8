"""`Outcome`: what happened to a message at one node, and how that node reports it.

A node answers a confirmed message, an invitation, or a request that it refuses, with two counts:
`took` clients have accepted the message, and `full` clients had no room for it. If both are 0, the
node has no such member.
"""

from enum import StrEnum
from typing import Final


class Outcome(StrEnum):
    """What happened to a message at one node, as far as the publisher can know.

    Without `confirm=`, a message is `QUEUED` or refused. With it, the outcome is one of the others.
    A refusal covers the members that the publisher asked on that node: none of them has the
    message. A publisher that is still learning members may find another queue group there later,
    which then gets it.

    Attributes:
        QUEUED: it is in the send buffer for that node, or held for it, until it is acknowledged.
            A job may instead wait here for a worker, and may later move to another node.
        DELIVERED: it is in the queues of clients on that node. If the full queue of another client
            there has refused it, `Receipt.complete` is False.
        REFUSED_NO_LINK: there is no connection to that node, and nothing is held for it.
        REFUSED_LAGGING: the send buffer for that node is full, and the call could not wait, or
            could wait no longer.
        REFUSED_SILENT: never reported. It exists for programs and pickles that name it.
        REFUSED_NOBODY: that node has no such member any more. For a job: its group had no worker.
        REFUSED_FULL: the queue of the client is full. For a job: no worker had room, or became free
            in time; or the job was given up, because its group has no worker and too many jobs.
        REFUSED_RESTARTED: that process ended before it was sent, and a new one has its endpoint.
        REFUSED_LEFT: that node was closed before it was sent.
        UNKNOWN: it was sent, but not answered in time, or before that node ended. It may have
            arrived, or may still arrive, in order.
    """

    QUEUED = "queued"
    DELIVERED = "delivered"
    REFUSED_NO_LINK = "refused: no link"
    REFUSED_LAGGING = "refused: lagging"
    REFUSED_SILENT = "refused: no answer"
    REFUSED_NOBODY = "refused: no such member"
    REFUSED_FULL = "refused: full queue"
    REFUSED_RESTARTED = "refused: restarted"
    REFUSED_LEFT = "refused: left"
    UNKNOWN = "unknown"

    @property
    def refused(self) -> bool:
        """Whether the message was refused, so that no member that was asked has it."""
        return self.startswith("refused")

    @property
    def reason(self) -> str:
        """The reason for a refusal, such as `no link`; '' if the message was not refused."""
        return self.removeprefix("refused: ") if self.refused else ""


MEMBER_GONE: Final = (Outcome.REFUSED_NOBODY, Outcome.REFUSED_RESTARTED, Outcome.REFUSED_LEFT)
"""The refusals which show that a member has ended. After these, a message with a key is sent to
the key's next owner. After the others, the member still owns the key while it is visible."""


def outcome_of(took: int, full: int) -> Outcome:
    """Return the outcome of a delivery that `took` clients accepted, while `full` had no space."""
    if took:
        return Outcome.DELIVERED
    return Outcome.REFUSED_FULL if full else Outcome.REFUSED_NOBODY
