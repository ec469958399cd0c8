"""Numbers the messages for each node, across links, and counts their outcomes.

The rule: the receiver can detect every loss. Messages that are given up either use up their
numbers (`SendCounters.skip`), or a gap is flagged in their place:

    0 and 1 are sent, 2 and 3 are given up, the next frame starts at 4: the receiver counts 2 lost
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import field
from typing import Final, Protocol

from crdtpubsub.delivery.buffers.batch import batch_in, discard, jobs_in
from crdtpubsub.delivery.buffers.entry import QueueEntry, publications_in
from crdtpubsub.engine.effects import Report
from crdtpubsub.names import NodeId
from crdtpubsub.support.dataclass import mutable_dataclass
from crdtpubsub.wire.messages import GAP_STEP, REPLY, RESUMES, Row

RESPONSES_MAX: Final = 1024
"""The most responses that are kept for a node beyond its buffer. Its further calls time out."""


@mutable_dataclass
class Stream:
    """The position in the sequence of messages for one node."""

    node_id: NodeId
    published: int = 0  # the number of the next message; it falls back for a resend
    sent_max: int = 0  # the highest that `published` has been
    in_flight: int = 0  # sent and not acknowledged
    answered: int = 0  # the highest number of a question that the node has answered
    flags: int = 0  # `RESUMES` and the count of gaps, for `Header.flags`
    gaps: int = 0
    gaps_acknowledged: int = 0
    link: int = 0  # the number of the newest connection that was bound to the node
    gap_due: bool = False  # flag a gap on the next link
    in_use: bool = False  # an outbox is bound to the node, or publications are held for it
    responses: list[Row] = field(default_factory=list)  # see `keep_responses`
    removals: list[QueueEntry] = field(default_factory=list)
    """The removals that remain after the messages around them were dropped. They are sent first on
    the next link. Each keeps its number, or takes that of a dropped message behind it."""

    @property
    def resumes(self) -> bool:
        """Whether the node accepts resent messages. A node of release 0.1 does not."""
        return bool(self.flags)

    def set_resumes(self, resumes: bool) -> None:
        self.flags = RESUMES + GAP_STEP * self.gaps % 256 if resumes else 0

    def flag_gap(self) -> None:
        self.count_gap()
        self.gap_due = False

    def count_gap(self) -> None:
        """Count a queued gap. A gap that is due may belong to a later loss, so it stays due."""
        self.gaps += 1
        self.set_resumes(self.resumes)

    def take_removals(self) -> list[QueueEntry]:
        removals, self.removals = self.removals, []
        return removals

    def keep_responses(self, rows: Iterable[Row]) -> None:
        """Keep responses that cannot be queued, since a gap does not end their callers' waits.

        A reply is replaced by a DISCARD, which has no payload.
        """
        for row in rows:
            envelope, _, _, number, _ = row
            if envelope.kind >= REPLY and len(self.responses) < RESPONSES_MAX:
                self.responses.append(discard(number, read=True) if envelope.kind == REPLY else row)


class LossObserver(Protocol):
    """A caller that waits for messages to be acknowledged."""

    def on_loss(self, stream: Stream, entries: Iterable[QueueEntry]) -> None: ...


class SendCounters:
    """The streams of a node, and the outcomes of their publications in total.

    Beyond `NODE_IDS_MAX` nodes, the oldest stream that is not in use is evicted and restarts at 0.
    """

    NODE_IDS_MAX: Final = 1024

    def __init__(self, report: Callable[[Report], object]) -> None:
        self.report = report
        self.backlogs: list[LossObserver] = []  # of the callers that wait for acknowledgements
        self.dropped_gossip = self.dropped_publications = self.dropped_urgent = 0
        self.publications = 0  # sent at least once
        self.resent = 0
        self.expired = 0  # exceeded their age limit before they were sent
        self.acknowledged = 0
        self.unknown = 0  # given up after they were sent: they may have arrived
        self.unsent = 0  # given up before they were sent
        self._streams: dict[NodeId, Stream] = {}

    def stream(self, node_id: NodeId) -> Stream:
        streams = self._streams
        if node_id in streams:
            stream = streams[node_id]
            del streams[node_id]  # `pop` is a call, after which an interrupt would lose the stream
            streams[node_id] = stream
            return stream
        stream = streams[node_id] = Stream(node_id)
        if len(streams) > self.NODE_IDS_MAX:
            unused = next(x for x, other in streams.items() if not other.in_use or other is stream)
            if unused != node_id:
                del streams[unused]
        return stream

    def lose(
        self,
        stream: Stream,
        *,
        unsent: Sequence[QueueEntry] = (),
        unknown: Sequence[QueueEntry] = (),
        harmless: bool = False,
        counts_jobs: bool = False,
    ) -> None:
        """Count the entries that are given up, and report them unless that is `harmless`.

        `counts_jobs` decodes the entries, which is too slow for a buffer that keeps overflowing.
        """
        counts = {"lost_unsent": publications_in(unsent), "lost_unknown": publications_in(unknown)}
        self.unsent += counts["lost_unsent"]
        self.dropped_publications += counts["lost_unsent"]
        self.unknown += counts["lost_unknown"]
        for entry in (*unknown, *unsent):
            has_room = len(stream.responses) < RESPONSES_MAX
            if entry.has_responses and has_room and (batch := batch_in(entry)) is not None:
                stream.keep_responses(batch.rows())
        if harmless:
            return
        for backlog in self.backlogs:
            backlog.on_loss(stream, (*unknown, *unsent))
        for kind, entries in (("lost_unsent", unsent), ("lost_unknown", unknown)):
            if counts[kind]:
                jobs = sum(map(jobs_in, entries)) if counts_jobs else 0
                self.report(Report(kind, stream.node_id, counts[kind], jobs=jobs))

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
        counts_jobs: bool = False,
    ) -> None:
        """Give up the next entries of a stream. Its receiver can count them in any frame."""
        position, unsent, unknown = stream.published, list[QueueEntry](), list[QueueEntry]()
        for entry in entries:
            (unknown if position < stream.sent_max else unsent).append(entry)
            position += entry.messages
        if stream.resumes:  # an earlier release counts only what was sent
            stream.published, stream.sent_max = position, max(stream.sent_max, position)
        elif position > stream.published:
            stream.gap_due = True
        self.lose(
            stream, unsent=unsent, unknown=unknown, harmless=harmless, counts_jobs=counts_jobs
        )
