"""Numbers the messages for each node, across links, and counts their outcomes.

The rule: the receiver can detect every loss. A frame header shows a loss in one of two ways.

If the lost messages were the next to be sent, `Outbound.skip` leaves out their numbers:

    0 and 1 are sent, 2 and 3 are given up, the next frame starts at 4: the receiver sees 2 lost

Otherwise this node *flags a gap*: for example, if earlier messages still wait for the next numbers.
Each header has the number of gaps so far, `Stream.gaps`. To *count* a gap is to raise that number,
which the receiver notices. That must not happen before the earlier messages are sent, so a flagged
gap first waits behind them:

    if the node has           the gap waits as     until
    messages in line          `Turn.gap_follows`   they leave the line; then a row below applies
    held or queued messages   a `GAP_ENTRY`        the outbox puts it into a frame, and counts it
    neither, and no link      `Stream.gap_due`     the next link counts it

Dropping held messages can set `gap_due` while the link is up. No new link would count that gap, so
`Queues.resume` turns it into a `GAP_ENTRY`.

A *response* is a message that a caller on the other node waits for: an answer about a delivery, the
reply to a request, or a DISCARD, which tells the caller that no reply will come.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, Protocol

from msgspec import Struct, field

from crdtpubsub._protocol.delivery.buffers.batch import RESPONSES, batch_in, count_direct, discard
from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry, publications_in
from crdtpubsub._protocol.engine.effects import Report
from crdtpubsub._protocol.engine.messaging.returns import describe_receiver, is_returnable
from crdtpubsub._protocol.wire.messages import GAP_STEP, REPLY, Row
from crdtpubsub._util.bitmap import Bitmap
from crdtpubsub.names import NodeId

RESPONSES_MAX: Final = 1024
"""The limit of `Stream.responses`. The callers of any further responses time out."""

GAPS_MODULUS: Final = 256 // GAP_STEP
"""The count of gaps fills the upper bits of the byte `Header.flags`, so it wraps at this value."""


class Stream(Struct):
    """The position in the sequence of messages for one node.

    `Outbox` advances `next_number`, `sent_max` and `in_flight` itself when it builds a frame: an
    interrupt must find them in step with its frames, and a call would slow down every message.
    """

    node_id: NodeId
    next_number: int = 0  # of the next message, for `Header.published`; a resend lowers it
    sent_max: int = 0  # the highest that `next_number` has been: all lower numbers are used
    in_flight: int = 0  # the messages that are sent and not acknowledged
    answered: int = 0  # the highest number of a question that the node has answered
    flags: int = 0  # for `Header.flags`: the count of gaps
    gaps: int = 0  # how many were counted
    gaps_acknowledged: int = 0  # a count of gaps that the node has certainly seen
    newest_link_number: int = 0
    gap_due: bool = False  # flag a gap on the next link
    in_use: bool = False  # it must not be evicted
    has_timed_out: bool = False  # its line has not moved for `resume_s`, so no more callers wait
    returned: Bitmap = field(default_factory=Bitmap)  # numbers for which the node had no client
    closed_at: int | None = None  # it has no client for the numbers from this one on
    has_returns: bool = False  # one of those two is set; each acknowledgement reads this
    responses: list[Row] = field(default_factory=list)  # see `keep_responses`
    removals: list[QueueEntry] = field(default_factory=list)
    """The removals that remain after the messages around them were dropped. They are sent first on
    the next link, from `next_number` on. So a removal may get a higher number than it had."""

    def retain(self) -> None:
        """Protect the stream from eviction, while an outbox or held messages refer to it."""
        self.in_use = True

    def release(self) -> None:
        self.in_use = False

    def on_linked(self, link_number: int) -> None:
        """Continue on this connection. A gap that is due precedes all its messages."""
        self.newest_link_number = max(self.newest_link_number, link_number)
        if self.gap_due:
            self.count_gap_now()

    def on_given_up(self, *, is_purged: bool, has_ended: bool) -> None:
        """Note that all messages for the node were dropped."""
        self.in_use = not is_purged  # a peer may return, and must then get this gap
        self.gap_due = True
        self.has_timed_out = False
        if is_purged or has_ended:
            self.responses = []

    def on_wait_timed_out(self) -> None:
        self.has_timed_out = True

    def on_peer_back(self) -> None:
        self.has_timed_out = False

    def on_acknowledged(self, messages: int, *, all_frames: bool) -> None:
        self.in_flight -= messages
        if messages:
            self.has_timed_out = False
        if all_frames:
            self.gaps_acknowledged = self.gaps

    @property
    def first_unacknowledged(self) -> int:
        return self.next_number - self.in_flight

    def on_returned(self, numbers: Bitmap, closed_at: int | None) -> None:
        """The node repeats its returns until they are confirmed, so these replace the last."""
        self.returned = numbers
        self.closed_at = closed_at
        self.has_returns = True

    def forget_settled_returns(self) -> None:
        self.returned.discard_below(self.first_unacknowledged)
        self.has_returns = bool(self.returned) or self.closed_at is not None

    def returned_among(self, number: int, entry: QueueEntry) -> list[int]:
        """Return the offsets of the returned messages in an entry that begins with this number."""
        open_count = entry.messages
        if self.closed_at is not None:
            open_count = min(max(self.closed_at - number, 0), open_count)
        return [*self.returned.offsets(number, open_count), *range(open_count, entry.messages)]

    def on_answered(self, number: int) -> None:
        self.answered = max(self.answered, number)

    def rewind(self) -> None:
        """Go back to the first message in flight, to send it again."""
        self.next_number -= self.in_flight
        self.in_flight = 0

    def pass_received(self, messages: int) -> None:
        """After `rewind`, go past messages that the node has received after all."""
        self.next_number += messages

    def abandon_in_flight(self) -> None:
        """Stop expecting acknowledgements. The numbers stay used."""
        self.in_flight = 0

    def owe_gap(self) -> None:
        """Remember a gap that has no place in a queue yet."""
        self.gap_due = True

    def count_gap_now(self) -> None:
        """Count a gap at once, ahead of all queued messages. One gap covers `gap_due` too."""
        self.count_gap()
        self.gap_due = False

    def count_gap(self) -> None:
        """Count a `GAP_ENTRY`. A gap that is due may belong to a later loss, so it stays due."""
        self.gaps += 1
        self.flags = GAP_STEP * (self.gaps % GAPS_MODULUS)

    def keep_removal(self, entry: QueueEntry) -> None:
        self.removals.append(entry)

    def take_removals(self) -> list[QueueEntry]:
        removals, self.removals = self.removals, []
        return removals

    def take_responses(self) -> list[Row]:
        responses, self.responses = self.responses, []
        return responses

    def keep_responses(self, rows: Iterable[Row]) -> None:
        """Keep the responses that were dropped or cannot be queued, to queue them later.

        A gap would not end the waits of their callers. To save memory, a reply is kept as a
        DISCARD, which has no payload and says only that the request was `read`.
        """
        for row in rows:
            envelope, _, _, number, _ = row
            if envelope.kind in RESPONSES and len(self.responses) < RESPONSES_MAX:
                self.responses.append(discard(number, read=True) if envelope.kind == REPLY else row)


class ReturnedEntry(NamedTuple):
    node_id: NodeId
    entry: QueueEntry
    offsets: list[int]  # of the returned messages in it


class LossObserver(Protocol):
    """A caller that waits for messages to be acknowledged."""

    until: float  # it waits for the messages that were published until then

    def on_loss(self, stream: Stream, entries: Iterable[QueueEntry]) -> None: ...


class Outbound:
    """This node's stream for each peer, and the total outcomes of their publications.

    Beyond `NODE_IDS_MAX` nodes, the oldest stream that is not in use is evicted and restarts at 0.
    """

    NODE_IDS_MAX: Final = 1024

    def __init__(self, report: Callable[[Report], object]) -> None:
        self.report = report
        self.on_jobs_dropped: Callable[[NodeId], object] = lambda _node_id: None
        """Called when jobs, or records about them, for a node are given up."""
        self.backlogs: list[LossObserver] = []  # of the callers that wait for acknowledgements
        # What full buffers have dropped or refused. `dropped_gossip` also includes the gossip of
        # broken links, and `dropped_publications` includes `unsent`.
        self.dropped_gossip = self.dropped_publications = self.dropped_urgent = 0
        self.publications = 0  # sent at least once
        self.resent = 0
        self.expired = 0  # exceeded their age limit before they were sent
        self.acknowledged = 0
        self.unknown = 0  # given up after they were sent: they may have arrived
        self.unsent = 0  # given up before they were sent
        self.returned: deque[ReturnedEntry] = deque()  # until `ReturnedMessages.settle`
        self._streams: dict[NodeId, Stream] = {}

    def stream(self, node_id: NodeId) -> Stream:
        """Return a node's stream, and make it the last to be evicted."""
        streams = self._streams
        if node_id in streams:
            stream = streams[node_id]
            del streams[node_id]  # `pop` is a call, after which an interrupt would lose the stream
            streams[node_id] = stream
            return stream
        stream = streams[node_id] = Stream(node_id)
        if len(streams) > self.NODE_IDS_MAX:
            # The new stream is the last, so the search ends there if all others are in use.
            unused = next(x for x, other in streams.items() if not other.in_use or other is stream)
            if unused != node_id:
                del streams[unused]
        return stream

    def take_returned(self, stream: Stream, entries: Iterable[QueueEntry]) -> None:
        """Keep the returned messages of the next entries, which are about to be acknowledged."""
        number = stream.first_unacknowledged
        for entry in entries:
            if offsets := stream.returned_among(number, entry):
                self.returned.append(ReturnedEntry(stream.node_id, entry, offsets))
            number += entry.messages

    def count_as_acknowledged(
        self, stream: Stream, entry: QueueEntry, rest: Sequence[QueueEntry]
    ) -> None:
        """Count a held entry that was sent, except for its messages in `rest`."""
        stream.pass_received(entry.messages - sum([part.messages for part in rest]))
        self.acknowledged += entry.publications - publications_in(rest)

    def lose(
        self,
        stream: Stream,
        *,
        unsent: Sequence[QueueEntry] = (),
        unknown: Sequence[QueueEntry] = (),
        harmless: bool = False,
        counts_direct: bool = False,
    ) -> None:
        """Add the entries that are given up to the totals, keep their responses, and report them.

        The `unknown` entries were sent, and may have arrived. A `harmless` loss is not reported,
        such as that of replies to a node that has left. With `counts_direct`, the report says how
        many of the messages are direct. That decodes the entries, which is too slow for a buffer
        that keeps overflowing.
        """
        unsent_count = publications_in(unsent)
        unknown_count = publications_in(unknown)
        self.unsent += unsent_count
        self.dropped_publications += unsent_count
        self.unknown += unknown_count
        for entry in (*unknown, *unsent):
            if entry.has_jobs:
                self.on_jobs_dropped(stream.node_id)
            if entry.has_responses and len(stream.responses) < RESPONSES_MAX:
                batch = batch_in(entry)
                if batch is not None:
                    stream.keep_responses(batch.rows())
        if harmless:
            return
        for backlog in self.backlogs:
            backlog.on_loss(stream, (*unknown, *unsent))
        for kind, entries, count in (
            ("lost_unsent", unsent, unsent_count),
            ("lost_unknown", unknown, unknown_count),
        ):
            if count:
                direct = sum(map(count_direct, entries)) if counts_direct else 0
                self.report(Report(kind, stream.node_id, count, direct=direct))

    def expire(self, node_id: NodeId, entry: QueueEntry) -> None:
        """Count an entry that is too old to be sent, and report its direct messages.

        A confirmed message is left out, because its receipt has the outcome.
        """
        self.expired += entry.publications
        batch = batch_in(entry) if entry.publications else None
        if batch is None or not any(map(is_returnable, batch.envelopes)):
            return
        receivers = [describe_receiver(to, node_id) for to, *_ in batch.rows() if is_returnable(to)]
        for receiver, count in Counter(receivers).items():
            self.report(Report("jobs_expired", receiver, count))

    def refuse(self, node_id: NodeId, entry: QueueEntry) -> None:
        """Count a publication that has waited in vain for room."""
        self.dropped_publications += 1
        for backlog in self.backlogs:
            backlog.on_loss(self.stream(node_id), (entry,))

    def skip(
        self,
        stream: Stream,
        entries: Iterable[QueueEntry],
        *,
        harmless: bool = False,
        counts_direct: bool = False,
    ) -> None:
        """Give up the next entries of a stream, and skip their numbers, which shows the loss."""
        number = stream.next_number
        unsent: list[QueueEntry] = []
        unknown: list[QueueEntry] = []
        for entry in entries:
            if number < stream.sent_max:
                unknown.append(entry)
            else:
                unsent.append(entry)
            number += entry.messages
        stream.next_number = number  # no call before the next store: an interrupt finds both
        if number > stream.sent_max:
            stream.sent_max = number
        self.lose(
            stream, unsent=unsent, unknown=unknown, harmless=harmless, counts_direct=counts_direct
        )
