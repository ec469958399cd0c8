"""Per-sender tracking of incoming frames: order, losses and pending acknowledgements.

Two sequences are tracked. Frames are numbered on each link (`Header.link`, `Header.seq`): a frame
is *late* if a newer one has arrived, and follows a *gap* if its predecessor is missing.
Publications are numbered across all links: `Header.published` is how many the sender has sent to
this node before that frame. A *stranger* is a sender that is not a peer.

The rule: each publication of a sender is accepted once and in order, or is counted as lost. For
example, if this node has counted 10 publications, `Header.published` of the next frame can be:

    10                     in order
    13, with RETAINED      a hole: discard the frame's publications, and ask for a resend from 10
    13, without RETAINED   3 publications are lost
    8, with RESENT         skip 2 duplicates
    8, without RESENT      the sender has forgotten this node and restarted at 0; those 8 are lost

RETAINED and RESENT are bits of `Header.flags`: the sender can still resend earlier publications,
and it is resending. The high bits count how often the sender has *flagged* that this node may have
missed messages.

For a peer's frame, the engine calls these methods; for a late frame, only the first of them:

    record_frame   advances the sender's *position*: its link, and the next frame number there
    begin          applies the table above
    take           drops the publications that must be skipped, and counts the others
    count_bytes    decides whether to send `ack` now; if not, `owe` schedules it for publications

`record_in_order` replaces the first three for the usual frame, and `greeted` handles a HELLO frame.

The engine handles a long frame in *slices*, and calls `begin` only for the first. The sender needs
the acknowledgements because it keeps only a window of unacknowledged bytes in flight, its *credit*.
"""

from collections import deque
from collections.abc import Collection, Iterator, Sequence
from math import inf
from typing import Final, get_args

from crdtpubsub._protocol.wire.limits import SENT_CS_MAX
from crdtpubsub._protocol.wire.messages import (
    GAP_STEP,
    RESENT,
    RETAINED,
    AboutJobs,
    Age,
    Batch,
    FrameAck,
    Header,
    Record,
    Removal,
)
from crdtpubsub.names import NodeId

STRANGERS_MAX: Final = 1024
"""Maximum number of unadmitted senders tracked; the oldest are evicted."""

PUBLISHED_JUMP_MAX: Final = 2**32
"""The largest plausible number of publications lost between two frames."""

OVERRULED_S: Final = 2.0
"""Frames that a broken connection had buffered arrive within this time. If a sender's genuine
frames count as late for longer, its stored position is wrong: see `record_proof`."""

ACK_BYTES: Final = 16 * 1024
"""Acknowledge after this many bytes: half of the minimum link credit."""

ACK_LATEST_S: Final = 0.25
"""The longest delay of a publication's acknowledgement. If a link breaks, the sender cannot know
whether the unacknowledged publications have arrived, so they should be few."""

_NO_LINK: Final = -1
"""Lower than the number of any link."""

_NO_FRAME: Final = (_NO_LINK, 0, False)
"""The position of a sender before its first frame, as in `Inbound._last`."""


class Inbound:
    """The position of each sender in its frame sequence; detects gaps and late frames.

    After a loss, any later frame reveals how many publications are missing. If the sender retains
    them, there is a *hole*: this node discards later ones until the resend arrives (go-back-N).

    The count of publications survives a purge of the sender, which may keep counting. If only this
    node restarted at 0, all earlier publications would seem to be missing.
    """

    def __init__(self) -> None:
        # `_protocol/engine/records.py` fills these two tables. This class only removes their
        # entries.
        self.ages: dict[NodeId, Age] = {}  # sender -> age of the next publications in its frame
        self.ignored: dict[NodeId, None] = {}  # strangers whose gossip this node has dropped

        self._accounted: dict[NodeId, int] = {}  # publications taken, or known to be lost
        self._holes: dict[NodeId, None] = {}  # senders that have to resend publications
        self._skip: dict[NodeId, float] = {}  # publications to discard in the current frame
        self._times_flagged: dict[NodeId, int] = {}
        self._clocks: dict[NodeId, float] = {}  # this node's clock minus the sender's
        self.owed: dict[NodeId, float] = {}  # sender -> acknowledgement deadline
        # The entries of `owed`, by deadline. One that no longer matches `owed` is stale.
        self._due: deque[tuple[float, NodeId]] = deque()
        self._unacked_bytes: dict[NodeId, int] = {}
        # The position of each sender: its link, the next seq, and whether its last frame was late.
        self._last: dict[NodeId, tuple[int, int, bool]] = {}
        # A newer link that has carried only HELLOs, and its next seq.
        self._greeted: dict[NodeId, tuple[int, int]] = {}
        # A link whose frames are late but genuine, with the position that makes them late, and
        # since when; see `record_proof`.
        self._overruled: dict[NodeId, tuple[tuple[int, int, int], float]] = {}

    def __len__(self) -> int:
        known = self._last.keys() | self._greeted.keys() | self._unacked_bytes.keys()
        return len(known | self._accounted.keys())

    def ack(self, sender: NodeId) -> FrameAck | None:
        """Return the acknowledgement of the sender's last frame, if there was one."""
        link, expected, _ = self._last.get(sender, _NO_FRAME)
        if not expected:  # the next frame number is still 0
            return None
        if sender in self._holes:
            return FrameAck(link, expected - 1, resend_from=self._accounted.get(sender, 0))
        return FrameAck(link, expected - 1)

    def next_number(self, sender: NodeId) -> int:
        """Return how many publications of the sender are taken, or known to be lost."""
        return self._accounted.get(sender, 0)

    def has_hole(self, sender: NodeId) -> bool:
        return sender in self._holes

    def has_passed(self, sender: NodeId, link: int, frames: int) -> bool:
        """Return whether the first `frames` of a link have arrived, or are lost."""
        current, expected, _ = self._last.get(sender, _NO_FRAME)
        return not frames or (current, expected) >= (link, frames)

    def forget_strangers(self, peers: Collection[NodeId], former: Collection[NodeId]) -> None:
        """Evict the oldest strangers once a table exceeds these nodes by `STRANGERS_MAX`.

        `former` are the purged peers that may reconnect. Their counts are kept.
        """
        size_max = STRANGERS_MAX + len(peers) + len(former)
        frame_tables = self._last, self._greeted, self._unacked_bytes, self.owed, self.ignored
        publication_tables = (
            self._accounted,
            self._holes,
            self._skip,
            self._times_flagged,
            self._clocks,
        )
        for table in (*frame_tables, *publication_tables):
            if len(table) > size_max:
                strangers = [x for x in table if x not in peers and x not in former]
                for node_id in strangers[:-STRANGERS_MAX]:
                    del table[node_id]

    def greeted(self, sender: NodeId, link: int, seq: int) -> bool:
        """Record a HELLO frame; return whether frames before it were lost.

        A link that carried only HELLOs does not supersede an older one. The sender may have dialled
        this node under a second address, and will drop that link once it notices.
        """
        current, _, _ = self._last.get(sender, _NO_FRAME)
        if link <= current:
            _, gap = self.record_frame(sender, link, seq, 0)  # part 0: the frame is not sliced
            return gap
        greeted_link, _ = self._greeted.get(sender, (_NO_LINK, 0))
        if link >= greeted_link:
            self._greeted[sender] = (link, seq + 1)
        return False

    def forget(self, sender: NodeId) -> None:
        """Forget a purged sender, but keep its publication count in case it returns.

        Its position is kept too. Otherwise a late frame would pass as new, and lower the count.
        """
        if sender not in self._accounted:
            self._last.pop(sender, None)
        self.ages.pop(sender, None)
        self.ignored.pop(sender, None)
        self._clocks.pop(sender, None)
        self._skip.pop(sender, None)
        self.owed.pop(sender, None)
        self._unacked_bytes.pop(sender, None)
        self._greeted.pop(sender, None)
        self._overruled.pop(sender, None)

    def record_proof(self, sender: NodeId, link: int, seq: int, now: float, *, late: bool) -> bool:
        """Record a frame that echoed a nonce; return True if the sender's position was reset.

        Rare: one forged frame far ahead would make all genuine frames late for ever. A frame is
        genuine if it echoes a *nonce*, a random number that this node has sent in a HELLO or a
        probe. So if such frames are late for `OVERRULED_S`, and no other frame advances the
        position meanwhile, adopt theirs. The caller must then acknowledge, because the peer may be
        out of credit.
        """
        if not late:
            if self._overruled:
                self._overruled.pop(sender, None)
            return False
        current_link, expected, _ = self._last.get(sender, _NO_FRAME)
        conflict = link, current_link, expected
        earlier_conflict, since = self._overruled.get(sender, (None, now))
        if conflict != earlier_conflict:
            self._overruled[sender] = (conflict, now)
        elif now - since >= OVERRULED_S:
            del self._overruled[sender]
            self._last[sender] = (link, seq + 1, False)
            self._greeted.pop(sender, None)
            return True
        return False

    def count_bytes(self, sender: NodeId, size_bytes: int, *, at_once: bool = False) -> bool:
        """Count received bytes; return whether to acknowledge now.

        `at_once` forces the acknowledgement. After a gap, for example, the lost frames use up the
        sender's credit until a later frame is acknowledged.
        """
        unacked = self._unacked_bytes.get(sender, 0) + size_bytes
        self._unacked_bytes[sender] = unacked
        if unacked < ACK_BYTES and not at_once:
            return False
        self._unacked_bytes[sender] = 0
        self.owed.pop(sender, None)
        return True

    def begin(self, header: Header) -> tuple[int, bool]:
        """Start a frame that is not late.

        Return how many publications were lost before it, and whether its sender has newly flagged
        that this node may have missed messages. The cases are those of the table at the top.
        """
        sender = header.sender
        published = header.published
        flags = header.flags
        expected = self._accounted.get(sender, 0)
        if published - expected > PUBLISHED_JUMP_MAX:
            published = expected  # implausible, so do not store it
        self._skip.pop(sender, None)
        if published > expected and flags & RETAINED:
            self._holes[sender] = None
            self._skip[sender] = inf  # all publications of this frame
            return 0, False
        self._holes.pop(sender, None)
        times_flagged = flags // GAP_STEP
        flagged = times_flagged != self._times_flagged.get(sender, 0)
        if flagged:
            self._times_flagged[sender] = times_flagged
        if published == expected:
            return 0, flagged
        if published < expected and flags & RESENT:
            self._skip[sender] = expected - published
            return 0, flagged
        self._accounted[sender] = published
        if published < expected:  # the sender forgot this node, and restarted its count at zero
            return published, flagged
        return published - expected, flagged

    def discard(self, header: Header, records: Sequence[Record]) -> None:
        """Record a hole for a stranger's frame, which the engine discards without calling `begin`.

        That applies if the frame has publications, or if earlier ones are unacknowledged
        (RETAINED). The next acknowledgement then asks the sender to resend them.
        """
        if header.flags & RETAINED or any(map(numbered, records)):
            self._holes[header.sender] = None

    def take(self, sender: NodeId, records: Sequence[Record]) -> tuple[Sequence[Record], int]:
        """Return the records of a frame or slice without duplicates, and count its publications."""
        if skip := self._skip.get(sender):
            records, dropped = _without_first(records, skip)
            self._skip[sender] = skip - dropped
        if count := sum(map(numbered, records)):
            self._accounted[sender] = self._accounted.get(sender, 0) + count
        return records, count

    def transit_s(self, header: Header, now: float, *, punctual: bool) -> float:
        """Return for how long a frame was unread because this node was paused.

        A header has the sender's clock, `sent_cs`, in hundredths of a second. Its offset from this
        node's clock is about the same for all frames that are read at once. So the result is the
        amount by which the offset exceeds that of a reference frame.

        A frame is `punctual` unless this node has just been paused. Each punctual frame becomes
        the reference, and so does any frame that was quicker than the reference.
        """
        if not punctual:
            offset_s = now - header.sent_cs / 100
            period_s = (SENT_CS_MAX + 1) / 100  # `sent_cs` wraps around after this time
            longer_s = (offset_s - self._clocks.get(header.sender, offset_s)) % period_s
            if 0 < longer_s < period_s / 2:  # the upper half stands for negative values
                return longer_s
        self.take_as_reference(header, now)
        return 0.0

    def take_as_reference(self, header: Header, now: float) -> None:
        self._clocks[header.sender] = now - header.sent_cs / 100

    def owe(self, sender: NodeId, now: float) -> None:
        """Schedule an acknowledgement for `sender`, unless one is scheduled already."""
        if sender not in self.owed:
            self.owed[sender] = now + ACK_LATEST_S
            self._due.append((now + ACK_LATEST_S, sender))

    def record_in_order(self, header: Header, publications: int) -> bool:
        """A shortcut for the usual frame: do `record_frame`, `begin` and `take` at once.

        For any frame that needs more than counting, change nothing and return False.
        """
        sender = header.sender
        link = header.link
        seq = header.seq
        published = header.published
        if (
            self._last.get(sender) != (link, seq, False)  # not the next frame, or the last was late
            or self._accounted.get(sender, 0) != published
            or sender in self._holes
            or sender in self._skip
            or self._times_flagged.get(sender, 0) != header.flags // GAP_STEP
        ):
            return False
        self._last[sender] = (link, seq + 1, False)
        if publications:
            self._accounted[sender] = published + publications
        return True

    def due(self, now: float) -> Iterator[NodeId]:
        """Yield, once each, the senders whose acknowledgement is due."""
        while self._due:
            at, sender = self._due[0]
            if at > now:
                break
            self._due.popleft()
            if self.owed.get(sender) == at:
                del self.owed[sender]
                self._unacked_bytes[sender] = 0
                yield sender

    def next_due(self) -> float:
        """Return the deadline of the next acknowledgement, and drop stale entries before it."""
        while self._due:
            at, sender = self._due[0]
            if self.owed.get(sender) == at:
                return at
            self._due.popleft()
        return inf

    def record_frame(self, sender: NodeId, link: int, seq: int, part: int) -> tuple[bool, bool]:
        """Record a frame; return `(late, gap)`: whether it is outdated, or follows a loss."""
        current, expected, was_late = self._last.get(sender, _NO_FRAME)
        if part:  # a further slice of the frame that was recorded last
            return was_late, False
        late = link < current or (link == current and seq < expected)
        if late:
            self._last[sender] = (current, expected, True)
            return True, False
        if link != current:  # a new link starts at 0, or after the HELLOs that it has carried
            greeted_link, after_hellos = self._greeted.get(sender, (_NO_LINK, 0))
            expected = after_hellos if greeted_link == link else 0
            if greeted_link <= link:
                self._greeted.pop(sender, None)
        gap = seq != expected
        self._last[sender] = (link, seq + 1, False)
        return False, gap


_NUMBERED_RECORDS: Final = frozenset((Removal, *get_args(AboutJobs)))


def numbered(record: Record) -> int:
    """Return how many publications a record counts as. Some others keep their place among them."""
    if type(record) is Batch:
        return len(record.payloads)
    return 1 if type(record) in _NUMBERED_RECORDS else 0


def _without_first(records: Sequence[Record], skip: float) -> tuple[list[Record], int]:
    """Drop the records that hold the first `skip` numbered messages; also return how many."""
    kept: list[Record] = []
    dropped = 0
    for record in records:
        count = numbered(record)
        if count and dropped + count <= skip:
            dropped += count
        else:
            kept.append(record)
    return kept, dropped
