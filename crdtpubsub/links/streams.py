"""The publications for each node: their numbering, which outlives links, and their outcomes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from crdtpubsub.engine.effects import Report
from crdtpubsub.names import NodeId
from crdtpubsub.support.dataclass import mutable_dataclass
from crdtpubsub.wire.messages import GAP_STEP, RESUMES

Stamp = tuple[float, int]
"""When a message was published, and its age limit in milliseconds (0: none)."""

Entry = tuple[bytes, int, Stamp, int]
"""A queued record, its kind, its stamp and its number of publications. A positive kind is a number
of messages, which also counts questions and answers. All receivers share one entry."""

GOSSIP, CONFIRMED_KIND, GAP = 0, -1, -2
"""The other kinds of entries. The frames from a `GAP` on tell the receiver of a gap."""

NO_STAMP: Final[Stamp] = (inf, 0)


@mutable_dataclass
class Stream:
    """The position in the sequence of messages for one node."""

    node_id: NodeId
    published: int = 0  # the number of the next message; it falls back for a resend
    sent_max: int = 0  # the highest that `published` has been
    in_flight: int = 0  # sent and not acknowledged
    settled: int = 0  # total of publications that were acknowledged, lost or expired
    flags: int = 0  # `RESUMES` and the count of gaps, for `Header.flags`
    gaps: int = 0
    gaps_acknowledged: int = 0
    link: int = 0  # the number of the newest connection that was bound to the node
    gap_due: bool = False  # flag a gap on the next link
    in_use: bool = False  # an outbox is bound to the node, or publications are held for it

    def set_resumes(self, resumes: bool) -> None:
        self.flags = RESUMES + GAP_STEP * self.gaps % 256 if resumes else 0

    def flag_gap(self) -> None:
        self.gaps, self.gap_due = self.gaps + 1, False
        self.set_resumes(bool(self.flags))


class SendCounters:
    """The streams of a node, and the outcomes of their publications in total.

    Beyond `NODE_IDS_MAX` nodes, the oldest stream that is not in use is evicted and restarts at 0.
    """

    NODE_IDS_MAX: Final = 1024

    def __init__(
        self, report: Callable[[Report], object], on_loss: Callable[[NodeId, int], object]
    ) -> None:
        self.report = report
        self.on_refusal: Callable[[NodeId], object] = lambda _node_id: None
        self._on_loss = on_loss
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
        stream = streams.pop(node_id) if node_id in streams else Stream(node_id)
        streams[node_id] = stream
        if len(streams) > self.NODE_IDS_MAX:
            unused = next(x for x, other in streams.items() if not other.in_use or other is stream)
            if unused != node_id:
                del streams[unused]
        return stream

    def lose(self, stream: Stream, *, unsent: int, unknown: int, harmless: bool = False) -> None:
        """Count publications that are given up, and report them unless that is `harmless`."""
        if not unsent and not unknown:
            return
        self.unsent += unsent
        self.dropped_publications += unsent
        self.unknown += unknown
        stream.settled += unsent + unknown
        if harmless:
            return
        self._on_loss(stream.node_id, unsent + unknown)
        for kind, count in (("lost_unsent", unsent), ("lost_unknown", unknown)):
            if count:
                self.report(Report(kind, stream.node_id, count))

    def refuse(self, node_id: NodeId) -> None:
        """Count a publication that has waited in vain for room."""
        self.dropped_publications += 1
        self.on_refusal(node_id)

    def skip(self, stream: Stream, entries: Iterable[Entry], *, harmless: bool = False) -> None:
        """Give up the next entries of a stream. Its receiver can count them in any frame."""
        position, unsent, unknown = stream.published, 0, 0
        for _, messages, _, publications in entries:
            if position < stream.sent_max:
                unknown += publications
            else:
                unsent += publications
            position += max(messages, 0)
        if stream.flags:  # an earlier release counts only what was sent
            stream.published, stream.sent_max = position, max(stream.sent_max, position)
        elif position > stream.published:
            stream.gap_due = True
        self.lose(stream, unsent=unsent, unknown=unknown, harmless=harmless)


def publications_in(entries: Iterable[Entry]) -> int:
    return sum([entry[3] for entry in entries])
