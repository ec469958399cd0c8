"""The outgoing queue of one link: ordered, and bounded in bytes. Shared by both drivers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from math import inf
from operator import itemgetter
from typing import Final

from crdtpubsub.delivery.buffers.batch import BATCH_BYTES_MAX
from crdtpubsub.delivery.buffers.budget import ENTRY_BYTES, SHARED_BYTES, Budget
from crdtpubsub.delivery.buffers.entry import (
    GAP,
    GOSSIP,
    LEGACY,
    MESSAGES,
    Entry,
    RemovalEntry,
    publications_in,
)
from crdtpubsub.delivery.buffers.streams import SendCounters, Stream
from crdtpubsub.engine.effects import Report
from crdtpubsub.names import NodeId
from crdtpubsub.wire.batch import BATCH_PREFIX
from crdtpubsub.wire.encode import Encoder, chunk
from crdtpubsub.wire.limits import CHUNK, RECORDS_MAX
from crdtpubsub.wire.messages import (
    ACK_REQUEST,
    ANYBODY,
    GAP_STEP,
    RESENT,
    RETAINED,
    Ack,
    Addressed,
    Answers,
    FrameAck,
    Invite,
    Probe,
    ProbeFor,
    RelayedAck,
    Reply,
    Resend,
    StatsReply,
    StatsRequest,
    Terms,
)

URGENT: Final = (
    Probe, Ack, ProbeFor, RelayedAck, FrameAck, Resend, Answers, StatsRequest, StatsReply
)  # fmt: skip
"""Probes, acknowledgements and statistics depend on no other record, so they may skip the queue."""

CONFIRMED: Final = (Addressed, Reply, Invite, Terms)
"""`engine/legacy` resends these until they are answered, so a drop is not a loss."""

ACK_REQUEST_ENTRY: Final = Entry(Encoder().message(ACK_REQUEST))
"""A peer acknowledges everything before this probe at once, instead of within 250 ms."""

GAP_ENTRY: Final = Entry(ACK_REQUEST_ENTRY.record, GAP)
"""Its record only makes sure that a frame carries the new count of gaps."""

STAMP_EVERY_S: Final = 0.01
"""A shorter wait counts as age 0."""

RESENDS_MAX: Final = 8
"""Publications that the receiver asks for this often in a row are given up: it cannot take them."""

URGENT_MAX: Final = 1024
URGENT_BYTES_MAX: Final = 2 * 1024 * 1024
"""Nearly all urgent records are short, but a complete `Answers` can take 200 kB."""

WINDOW_MIN_BYTES: Final = 32 * 1024
"""The initial and smallest send window. At 1 Mbit/s it delays the answer to a probe by a third of a
second. It is twice the amount after which a receiver sends `FrameAck`."""

WAIT_LOW_S: Final = 0.1
WAIT_HIGH_S: Final = 0.25
"""Thresholds for the queueing delay, which is the round-trip time above the best one seen. The
window grows below the first and halves above the second (the idea of LEDBAT, RFC 6817)."""

USED_PARTS: Final = 8
"""The window grows only while one such part of it is in flight (RFC 7661). Light traffic says
nothing about a link's capacity, and a later burst would delay probes for seconds."""

_PUBLICATIONS_MAX: Final = RECORDS_MAX - CHUNK
"""Beyond so many in a frame, another record could exceed what a decoder accepts."""

_RETAINED: Final = itemgetter(2)
"""The entries of a frame in flight. An unfinished generator would swallow an interrupt."""

_UNBOUND: Final = Stream(NodeId(""))


class Outbox:
    """The queue of one link, from encoded records to frames.

    Records are encoded once and shared between outboxes. A record too long for a frame is chunked
    as frames are drawn, so that urgent records can go between its chunks. A frame is numbered when
    it is drawn, so the numbers count only frames that left the queue.

    Publications stay until they are acknowledged, so that they can be resent (go-back-N).

    Data in flight (in ZeroMQ, TCP or the network) delays every probe behind it. A send window
    limits that data, and adapts between `WINDOW_MIN_BYTES` and `credit_bytes` to the time that the
    peer takes to acknowledge frames.
    """

    __slots__ = (
        "_best_rtt_s",
        "_chunk_id",
        "_chunk_offset",
        "_drawing",
        "_encode_age",
        "_greetings",
        "_records",
        "_resends",
        "_rewound_seq",
        "_shrink_at",
        "_terms",
        "_unacked",
        "_urgent",
        "budget",
        "bytes_max",
        "credit_bytes",
        "in_flight_bytes",
        "lagging",
        "link",
        "node_id",
        "queued_bytes",
        "sent",
        "seq",
        "stream",
        "translate",
        "window_bytes",
    )

    def __init__(
        self,
        bytes_max: int,
        credit_bytes: int,
        sent: SendCounters,
        budget: Budget,
        terms: Callable[[NodeId], bytes | None],
        age: Callable[[NodeId, int, int], bytes | None],
    ) -> None:
        """Create an empty outbox that is not bound to a node yet.

        Args:
            bytes_max: the queue size beyond which records are refused.
            credit_bytes: the largest send window.
            sent: the counters, shared by all outboxes of a node.
            budget: the memory limit, shared by all outboxes of a node.
            terms: encodes the `Terms` that precede confirmed messages to a node. If it returns
                None, the peer ignores the messages, and they are resent once there are terms.
            age: encodes an `Age` for a node, or returns None if the node does not support it.
        """
        self.sent = sent
        self.budget = budget
        self._terms = terms
        self._encode_age = age
        self.translate: Callable[[Entry], list[Entry]] | None = None  # for an earlier release
        self._resends = 0  # without progress
        self._rewound_seq = 0  # a request to resend earlier frames has been served
        self.bytes_max = bytes_max
        self.credit_bytes = credit_bytes
        self.in_flight_bytes = 0
        self.link = 0
        self.seq = 0
        self.node_id: NodeId | None = None
        self.stream = _UNBOUND
        self.lagging = False
        self.queued_bytes = 0
        self.window_bytes = WINDOW_MIN_BYTES
        self._best_rtt_s = inf
        self._shrink_at = float("-inf")
        self._drawing: Sequence[Entry] = ()  # taken from the queue for an unfinished frame
        self._chunk_offset = 0  # bytes of the first record already sent as chunks
        self._chunk_id = 0
        self._greetings: deque[tuple[NodeId, bytes]] = deque(maxlen=16)
        self._urgent: deque[bytes] = deque()
        self._records: deque[Entry] = deque()
        # (seq, bytes, its numbered entries, their messages, time drawn) of each frame in flight
        self._unacked: deque[tuple[int, int, Sequence[Entry], int, float]] = deque()

    def __bool__(self) -> bool:
        """Whether a frame may be drawn now."""
        if self._greetings:
            return True
        return self.node_id is not None and bool(
            self._urgent or (self._records and self.in_flight_bytes < self.window_bytes)
        )

    def connected(self, link: int) -> None:
        """Start link `link` after a handshake: reset the numbering and drop older records."""
        self.link = link
        self.seq = self._rewound_seq = 0
        self.window_bytes = WINDOW_MIN_BYTES
        self._best_rtt_s = inf
        self.clear()

    def bind(self, node_id: NodeId) -> None:
        """Address frames to `node_id`, dropping records that were queued for another node."""
        if node_id != self.node_id:
            self.unbind()
            self.node_id, self.stream = node_id, self.sent.stream(node_id)
            self.stream.in_use = True

    def suspend(self) -> list[Entry]:
        """Unbind the node; return its unacknowledged publications, and the gaps between them."""
        self._rewind()
        kept = [entry for entry in self._records if entry.kind in (MESSAGES, GAP)]
        self._drop_records()
        self.unbind()
        return kept

    def unbind(self) -> None:
        """Drop all queued and unacknowledged records, count the losses, and unbind the node."""
        stream = self.stream
        self._urgent.clear()
        if self.node_id is not None:
            unknown, stream.in_flight = self._in_flight(), 0
            self._forget_in_flight()
            self.sent.lose(stream, unknown=unknown)
            self.sent.skip(stream, self._records)
            self._drop_records()
            stream.in_use = False
        self.node_id, self.stream, self.lagging, self._resends = None, _UNBOUND, False, 0

    def clear(self) -> None:
        """Unbind the node, and forget the frames of the connection."""
        self._greetings.clear()
        self.unbind()
        self._unacked.clear()
        self.in_flight_bytes = 0

    def greet(self, to: NodeId, record: bytes) -> None:
        """Queue `record` as its own frame, ahead of all others. Overflow drops the oldest."""
        self._greetings.append((to, record))

    def put_urgent(self, record: bytes) -> None:
        """Queue `record` ahead of normal records and exempt from the send window."""
        if self.node_id is None:
            return
        self._urgent.append(record)
        # Short records cannot exceed the byte limit.
        long = len(record) > URGENT_BYTES_MAX // URGENT_MAX
        while len(self._urgent) > URGENT_MAX or (
            long and sum(map(len, self._urgent)) > URGENT_BYTES_MAX
        ):
            self._urgent.popleft()
            self.sent.dropped_urgent += 1
            self.sent.report(Report("dropped_urgent", self.node_id, 1))

    def put(self, entry: Entry, *, overdraw: bool = False) -> bool:
        """Queue an entry. Return False if the outbox is full or not bound to a node.

        One publication may exceed `bytes_max` and, with `overdraw`, the share of the budget.

        Gossip that does not fit marks the link as lagging; a digest exchange repairs the peer once
        the queue has drained. If publications are queued, all queued gossip is dropped too, to free
        space for them. Otherwise only the new record is dropped, or a four-part answer that
        overflows the queue would be lost completely on every retry.
        """
        if self.node_id is None:
            return False
        if self.fits(entry, overdraw=overdraw):
            self._append(entry)
            return True
        self.count_refusal(entry)
        if entry.kind == GOSSIP:
            dropped_before = self.sent.dropped_gossip
            self.sent.dropped_gossip += 1
            if any(entry.kind != GOSSIP for entry in self._records):
                self._drop_gossip()
            self.lagging = True
            dropped = self.sent.dropped_gossip - dropped_before
            self.sent.report(Report("dropped_gossip", self.node_id, dropped))
        return False

    def count_refusal(self, entry: Entry) -> None:
        """Count an entry that does not fit."""
        self.sent.dropped_publications += entry.publications
        if self._fits_alone(entry):
            self.budget.refused += 1
            self.sent.report(Report("outboxes_full", self.stream.node_id, 1))

    def fits(self, entry: Entry, *, overdraw: bool) -> bool:
        return self._fits_alone(entry) and self.budget.fits(
            entry.record, self.queued_bytes, overdraw=overdraw
        )

    def _fits_alone(self, entry: Entry) -> bool:
        # An empty outbox has no limit, since the longest record exceeds `bytes_max` on its own.
        limit_bytes = self.bytes_max if entry.messages else self.bytes_max - len(entry.record)
        return self.queued_bytes <= max(limit_bytes, 0)

    def _append(self, entry: Entry) -> None:
        self._records.append(entry)
        self.queued_bytes += len(entry.record)
        self.budget.charge(entry.record)

    def batch_bytes(self, frame_bytes: int) -> int:
        """Return the size of the largest batch that needs no chunks."""
        return max(min(frame_bytes, self.window_bytes // 2), self._batch_frame_bytes)

    @property
    def _batch_frame_bytes(self) -> int:
        return min(BATCH_BYTES_MAX, self.window_bytes // 4)

    def add(self, entry: Entry) -> None:
        """Queue an entry regardless of the limits. Repeating the last call has no effect."""
        if not self._records or self._records[-1] is not entry:
            self._append(entry)

    def extend(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self._append(entry)

    def next_frame(  # noqa: PLR0915  (one pass over what is queued)
        self, frame_bytes: int, now: float, records_max: int = 4096
    ) -> tuple[NodeId, list[bytes], int, int] | None:
        """Dequeue the next frame: its receiver, its records, `Header.published` and the flags.

        Return None if nothing can be sent. A frame has at most about `frame_bytes`, less on a slow
        link and more for a publish batch (see `BATCH_BYTES_MAX`). The caller numbers the frame
        with `next_seq()` and keeps it until the transport accepts it.
        """
        if self._greetings:
            to, record = self._greetings.popleft()
            stream = _UNBOUND if to == ANYBODY else self.sent.stream(to)
            return to, [record], stream.published, _flags(stream)
        if self.node_id is None or not (self._urgent or self._records):
            return None
        limit = min(frame_bytes, self.window_bytes // 2)
        records: list[bytes] = []
        urgent_bytes = 0
        while self._urgent and urgent_bytes < frame_bytes:
            urgent_bytes += len(self._urgent[0])
            records.append(self._urgent.popleft())
        size = messages = fresh = resent = 0
        confirmed = False
        retained: list[Entry] = []
        self._drawing = retained
        queue, budget, stream = self._records, self.budget, self.stream
        announced_age = age = (0, 0)
        if self.in_flight_bytes >= self.window_bytes:
            records_max = 0
        while queue and len(records) < records_max and messages <= _PUBLICATIONS_MAX:
            entry = queue[0]
            record, kind = entry.record, entry.kind
            if self.translate is not None and record.startswith(BATCH_PREFIX):
                self._replace_first(self.translate(entry))
                continue
            record_bytes = len(record)
            if kind == GAP:
                if size:
                    break
                stream.flag_gap()
            elif kind != GOSSIP:
                waited_s = now - entry.since
                waited_ms = int(1000 * waited_s) if waited_s >= STAMP_EVERY_S else 0
                age = waited_ms, entry.max_age_ms
                # Publications that were sent before keep their numbers; the receiver drops them.
                if (
                    0 < entry.max_age_ms < waited_ms
                    and not self._chunk_offset
                    and (kind == LEGACY or stream.published + messages >= stream.sent_max)
                ):
                    self.sent.expired += self._remove_first().publications
                    continue
            left = record_bytes - self._chunk_offset
            if size + left > limit and (
                size
                or entry.messages <= 1
                or record_bytes > self._batch_frame_bytes
                or self._chunk_offset
            ):
                if not size:  # the record alone exceeds a frame
                    size = limit
                    records.append(self._chunk(record, limit))
                break
            if kind != GOSSIP and age != announced_age:
                announced_age = self._append_age(self.node_id, age, records)
            if self._chunk_offset:
                records.append(self._chunk(record, left))
                self._end_chunking()
            else:
                records.append(record)
            del queue[0]
            if kind == MESSAGES:
                if stream.published + messages < stream.sent_max:
                    resent += entry.publications
                else:
                    fresh += entry.publications
                messages += entry.messages
                retained += (entry,)  # no signal handler runs between the `del` and here
            elif kind == LEGACY:
                confirmed = True
            # `Budget.release` inlined: runs hundreds of times a frame.
            if record_bytes < SHARED_BYTES:
                budget.bytes -= record_bytes + ENTRY_BYTES
            else:
                budget.release(record)
            size += left
        if not records:
            return None
        if confirmed and (terms := self._terms(self.node_id)) is not None:
            records.insert(0, terms)
        before, flags = stream.published, _flags(stream)
        self._drawing = ()  # no calls from here on, so an interrupt finds all counted or nothing
        self.queued_bytes -= size
        if size:  # the next `next_seq()` gives this frame `self.seq`
            self._unacked += ((self.seq, size, retained, messages, now),)
            self.in_flight_bytes += size
        if messages:
            stream.in_flight += messages
            stream.published += messages
            if stream.published > stream.sent_max:
                stream.sent_max = stream.published
            self.sent.publications += fresh
            self.sent.resent += resent
        return self.node_id, records, before, flags

    def _replace_first(self, entries: list[Entry]) -> None:
        record, last_first = self._records[0].record, entries[::-1]
        del self._records[0]  # no calls until the others are in
        self._records.extendleft(last_first)
        self.queued_bytes += sum([len(entry.record) for entry in entries]) - len(record)
        self.budget.release(record)
        for entry in entries:
            self.budget.charge(entry.record)

    def repeat_gap(self) -> None:
        """Flag two gaps before anything else, if lost frames may have wrapped the count of gaps.

        They leave in two frames, and the receiver's last count cannot equal both.
        """
        if (
            self.stream.flags
            and self.stream.gaps - self.stream.gaps_acknowledged >= 256 // GAP_STEP - 1
        ):
            self.extend((GAP_ENTRY, GAP_ENTRY))
            self._records.rotate(2)

    def _append_age(
        self, node_id: NodeId, age: tuple[int, int], records: list[bytes]
    ) -> tuple[int, int]:
        if (record := self._encode_age(node_id, *age)) is not None:
            records.append(record)
        return age

    @property
    def idle(self) -> bool:
        """Whether a bound outbox is empty and within its send window, and sends batches."""
        if self._records or self._urgent or self._greetings or self.translate:
            return False
        return self.in_flight_bytes < self.window_bytes

    def record_direct_send(self, entry: Entry, now: float) -> tuple[int, int, int]:
        """Account for one message that bypasses the queue of an `idle` outbox.

        Equivalent to `put`, `next_frame` and `next_seq`. Return the frame's sequence number,
        `Header.published` and the flags.
        """
        seq, stream, size_bytes = self.seq, self.stream, len(entry.record)
        before, flags = stream.published, stream.flags
        if flags and stream.in_flight:
            flags |= RETAINED
        self._unacked += ((seq, size_bytes, (entry,), 1, now),)  # a call could be interrupted
        self.in_flight_bytes += size_bytes
        stream.in_flight += 1
        stream.published = stream.sent_max = before + 1
        self.sent.publications += entry.publications
        self.seq = seq + 1
        return seq, before, flags

    def _chunk(self, record: bytes, size: int) -> bytes:
        at = self._chunk_offset
        self._chunk_offset = at + size
        return chunk(self._chunk_id, len(record), at, memoryview(record)[at : at + size])

    def _end_chunking(self) -> None:
        """Stop chunking the first record, and advance the chunk id if it was used."""
        if self._chunk_offset:
            self._chunk_offset = 0
            self._chunk_id = (self._chunk_id + 1) & 0xFFFFFFFF

    def next_seq(self) -> int:
        """Allocate the sequence number of the frame that was just drawn."""
        seq = self.seq
        self.seq = seq + 1
        return seq

    def release(self, link: int, seq: int, now: float, resend_from: int | None = None) -> None:
        """Handle the peer's acknowledgement of the frames of `link` up to `seq`.

        With `resend_from`, the peer has discarded the publications from that number on.
        """
        if link != self.link:
            return
        if resend_from is not None and seq >= self._rewound_seq:
            self._resend(resend_from)
        released_bytes, messages, drawn_at = 0, 0, None
        entries: list[Entry] = []
        while self._unacked and self._unacked[0][0] <= seq:
            _, size, retained, count, drawn_at = self._unacked.popleft()
            released_bytes += size
            messages += count
            entries += retained
        self.in_flight_bytes -= released_bytes
        if messages:
            self.stream.in_flight -= messages
            self._acknowledge(publications_in(entries))
        if drawn_at is not None and resend_from is None and not (self._unacked or self._records):
            self.stream.gaps_acknowledged = self.stream.gaps
        if drawn_at is not None:
            self._adapt_window(released_bytes, now - drawn_at, now)

    def _acknowledge(self, publications: int) -> None:
        self.sent.acknowledged += publications
        self._resends = 0

    def _resend(self, first: int) -> None:
        """Queue the publications in flight again, except those before number `first`."""
        stream, queue = self.stream, self._records
        if not stream.flags or not stream.in_flight:
            return
        self._rewind()
        self._resends += 1
        while queue and 0 < queue[0].messages <= min(first, stream.sent_max) - stream.published:
            entry = self._remove_first()
            stream.published += entry.messages
            self._acknowledge(entry.publications)
        if self._resends > RESENDS_MAX and queue and queue[0].messages:
            self.sent.skip(stream, [self._remove_first()])
            self._resends = 0
        self.repeat_gap()

    def _remove_first(self) -> Entry:
        entry = self._records.popleft()
        self.queued_bytes -= len(entry.record)
        self.budget.release(entry.record)
        return entry

    def _in_flight(self) -> list[Entry]:
        return [entry for _, _, retained, _, _ in self._unacked for entry in retained]

    def _rewind(self) -> None:
        """Put the publications in flight back at the head of the queue."""
        self.queued_bytes += self._chunk_offset
        self._end_chunking()
        entries = self._in_flight()
        self._forget_in_flight()
        self.stream.published -= self.stream.in_flight
        self.stream.in_flight, self._rewound_seq = 0, self.seq
        self._records.extendleft(reversed(entries))
        for entry in entries:
            self.queued_bytes += len(entry.record)
            self.budget.charge(entry.record)

    def _forget_in_flight(self) -> None:
        """Let the frames in flight hold nothing but credit."""
        self._unacked = deque([(seq, size, (), 0, at) for seq, size, _, _, at in self._unacked])

    def _adapt_window(self, released_bytes: int, rtt_s: float, now: float) -> None:
        """Grow or shrink the send window according to the queueing delay: see `WAIT_LOW_S`."""
        if self._best_rtt_s == inf:
            self._best_rtt_s = rtt_s
            return  # no baseline yet: on a slow link the first sample may be mostly queueing
        self._best_rtt_s = min(self._best_rtt_s, rtt_s)
        waited_s = rtt_s - self._best_rtt_s
        if waited_s < WAIT_LOW_S:
            if USED_PARTS * (self.in_flight_bytes + released_bytes) >= self.window_bytes:
                grown = self.window_bytes + released_bytes  # doubles in each round trip
                self.window_bytes = min(grown, self.credit_bytes)
        elif waited_s > WAIT_HIGH_S and now >= self._shrink_at:
            self.window_bytes = max(self.window_bytes // 2, WINDOW_MIN_BYTES)
            self._shrink_at = now + rtt_s  # frames already in flight will show the same delay

    @property
    def unacknowledged_since(self) -> float:
        """When the oldest frame in flight was sent; infinite if no acknowledgement is owed."""
        owed = self.stream.in_flight or self.in_flight_bytes >= self.window_bytes
        return self._oldest_drawn_at() if owed else inf

    def _oldest_drawn_at(self) -> float:
        return next((drawn_at for *_, drawn_at in self._unacked), inf)

    @property
    def has_messages(self) -> bool:
        if self.stream.in_flight:
            return True
        return any(entry.messages for entry in reversed(self._records))

    def newest_first(self) -> Iterator[Entry]:
        """Return the entries of `unacknowledged` in reverse."""
        frames = map(_RETAINED, reversed(self._unacked))
        return chain(reversed(self._records), chain.from_iterable(map(reversed, frames)))

    def unacknowledged(self) -> Iterator[Entry]:
        """Return the entries that are in flight or queued, oldest first."""
        return chain(chain.from_iterable(map(_RETAINED, self._unacked)), self._records)

    def recount(self) -> None:
        """After an interrupt: put back what a half-drawn frame had taken, and recount the bytes.

        The caller clears the budget first, once for all outboxes.
        """
        drawn, self._drawing = self._drawing[::-1], ()
        self._records.extendleft(drawn)
        self.queued_bytes = sum(len(entry.record) for entry in self._records) - self._chunk_offset
        for entry in self._records:
            self.budget.charge(entry.record)

    def charge_to(self, budget: Budget) -> None:
        """Move the queued records to another budget."""
        if budget is not self.budget:
            for entry in self._records:
                self.budget.release(entry.record)
                budget.charge(entry.record)
            self.budget = budget

    def shed(self, size_bytes: int) -> None:
        """Give up `size_bytes` of the newest publications, and flag a gap in their place."""
        queue, stream = self._records, self.stream
        unsent = sum([entry.messages for entry in queue]) - (stream.sent_max - stream.published)
        kept: list[Entry] = []
        lost: list[Entry] = []
        while queue and size_bytes > 0 and unsent > 0:
            if not (entry := queue.pop()).messages or isinstance(entry, RemovalEntry):
                kept.append(entry)
                unsent -= entry.messages
                continue
            if not queue:
                self.queued_bytes += self._chunk_offset
                self._end_chunking()
            lost.append(entry)
            unsent -= entry.messages
            size_bytes -= len(entry.record)
            self.queued_bytes -= len(entry.record)
            self.budget.release(entry.record)
        if lost:
            self.add(GAP_ENTRY)
            self.sent.lose(self.stream, unsent=lost)
        queue.extend(reversed(kept))

    @property
    def busy_since(self) -> float:
        """When the oldest frame in flight was drawn, or infinity."""
        return self._oldest_drawn_at() if self.has_messages else inf

    def mark_bytes(self, high_water_bytes: int) -> int:
        """Return the size above which publishers wait. A nearly full budget lowers it.

        What the open window takes waits for the I/O thread and not for the peer, so it is added.
        The chunks that were sent stay in the budget until the last one, so they are subtracted.
        """
        ahead_bytes = min(
            self.window_bytes - self.in_flight_bytes, self.bytes_max // 2 - high_water_bytes
        )
        half_share_bytes = self.budget.share_bytes // 2 - self._chunk_offset
        return min(high_water_bytes + max(ahead_bytes, 0), half_share_bytes)

    def _drop_gossip(self) -> None:
        if self._records and self._records[0].kind == GOSSIP:
            self._end_chunking()
        for entry in self._records:
            if entry.kind == GOSSIP:
                self.budget.release(entry.record)
        kept = deque(entry for entry in self._records if entry.kind != GOSSIP)
        self.sent.dropped_gossip += len(self._records) - len(kept)
        self._records = kept
        self.queued_bytes = sum(len(entry.record) for entry in kept) - self._chunk_offset

    def _drop_records(self) -> None:
        self._end_chunking()
        for entry in self._records:
            self.budget.release(entry.record)
            self.sent.dropped_gossip += entry.kind == GOSSIP
        self._records.clear()
        self.queued_bytes = 0


def _flags(stream: Stream) -> int:
    """Return `Header.flags` for the next frame of a stream."""
    if not stream.flags:
        return 0
    resent = RESENT if stream.published < stream.sent_max else 0
    return stream.flags | resent | (RETAINED if stream.in_flight else 0)
