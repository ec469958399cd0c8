"""The outgoing queue of one link: ordered, and bounded in bytes. Shared by both drivers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from struct import Struct
from typing import Final

from crdtpubsub.engine.effects import Report
from crdtpubsub.links.budget import SHARED_BYTES, Budget
from crdtpubsub.names import NodeId
from crdtpubsub.wire.encode import chunk
from crdtpubsub.wire.messages import (
    Ack,
    Addressed,
    Answers,
    FrameAck,
    Invite,
    Probe,
    ProbeFor,
    RelayedAck,
    Reply,
    Terms,
)

URGENT: Final = (Probe, Ack, ProbeFor, RelayedAck, FrameAck, Answers)
"""Probes and acknowledgements. They depend on no other record, so they may skip the queue."""

CONFIRMED: Final = (Addressed, Reply, Invite, Terms)
"""Messages that are resent until answered, so a drop is not a loss. They keep their order."""

_GOSSIP, _PUBLICATION, _CONFIRMED, _STAMP = 0, 1, -1, -2
"""Kinds of queue entries. A positive kind is a number of publications. Stamps are never sent: see
`Outbox._stamp`."""

STAMP_EVERY_S: Final = 0.01
"""Publications within this interval share a timestamp. A shorter wait counts as age 0."""

_Stamp: Final = Struct(">dI")

URGENT_MAX: Final = 1024
URGENT_BYTES_MAX: Final = 2 * 1024 * 1024
"""Nearly all urgent records are short, but a complete `Answers` can take 200 kB."""

WINDOW_MIN_BYTES: Final = 32 * 1024
"""The initial and smallest send window. At 1 Mbit/s it delays the answer to a probe by a third of a
second. It is twice the amount after which a receiver sends `FrameAck`."""

WIDE_FRAME_BYTES: Final = 192 * 1024
"""A publish batch may fill a frame up to this size and a quarter of the window, which fits three
times as many long messages as a normal frame. A receiver decodes up to 256 KiB in one call."""

WAIT_LOW_S: Final = 0.1
WAIT_HIGH_S: Final = 0.25
"""Thresholds for the queueing delay, which is the round-trip time above the best one seen. The
window grows below the first and halves above the second (the idea of LEDBAT, RFC 6817)."""


class Outbox:
    """The queue of one link, from encoded records to frames.

    Records are encoded once and shared between outboxes. A record too long for a frame is chunked
    as frames are drawn, so that urgent records can go between its chunks. A frame is numbered when
    it is drawn, so the numbers count only frames that left the queue.

    Data in flight (in ZeroMQ, TCP or the network) delays every probe behind it. A send window
    limits that data, and adapts between `WINDOW_MIN_BYTES` and `credit_bytes` to the time that the
    peer takes to acknowledge frames.
    """

    __slots__ = (
        "_age",
        "_best_rtt_s",
        "_chunk_id",
        "_chunk_offset",
        "_encode_age",
        "_greetings",
        "_records",
        "_shrink_at",
        "_stamped",
        "_terms",
        "_unacked",
        "_urgent",
        "budget",
        "bytes_max",
        "credit_bytes",
        "in_flight_bytes",
        "in_flight_publications",
        "lagging",
        "link",
        "node_id",
        "queued_bytes",
        "sent",
        "seq",
        "settled",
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
        self._stamped = (float("-inf"), 0)  # the last stamp that was queued
        self._age = (inf, 0)  # the last stamp that was drawn: (publish time, max_age_ms)
        self.in_flight_publications = 0
        self.settled = 0  # total of publications that were acknowledged, lost or expired
        self.bytes_max = bytes_max
        self.credit_bytes = credit_bytes
        self.in_flight_bytes = 0
        self.link = 0
        self.seq = 0
        self.node_id: NodeId | None = None
        self.lagging = False
        self.queued_bytes = 0
        self.window_bytes = WINDOW_MIN_BYTES
        self._best_rtt_s = inf
        self._shrink_at = float("-inf")
        self._chunk_offset = 0  # bytes of the first record already sent as chunks
        self._chunk_id = 0
        self._greetings: deque[tuple[NodeId, bytes]] = deque(maxlen=16)
        self._urgent: deque[bytes] = deque()
        self._records: deque[tuple[bytes, int]] = deque()
        # (seq, bytes, publications, time drawn) of each frame in flight
        self._unacked: deque[tuple[int, int, int, float]] = deque()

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
        self.seq = 0
        self.window_bytes = WINDOW_MIN_BYTES
        self._best_rtt_s = inf
        self.clear()

    def bind(self, node_id: NodeId) -> None:
        """Address frames to `node_id`, dropping records that were queued for another node."""
        if node_id != self.node_id:
            self._drop_records()
            self._unacked = deque((s, size, 0, at) for s, size, _, at in self._unacked)
            self.node_id = node_id

    def clear(self) -> None:
        """Drop all queued and unacknowledged records, count the losses, and unbind the node."""
        self._greetings.clear()
        self._drop_records()
        self._unacked.clear()
        self.in_flight_bytes = 0
        self.node_id = None
        self.lagging = False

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

    def _stamp(self, since: float, max_age_ms: int) -> None:
        """Record the publish time and the age limit of the publications that are queued next."""
        before, max_before_ms = self._stamped
        if max_age_ms != max_before_ms or not 0 <= since - before < STAMP_EVERY_S:
            self._stamped = since, max_age_ms
            self._append(_Stamp.pack(since, max_age_ms), _STAMP)

    def put(
        self, record: bytes, *, publication: bool, since: float | None = None, max_age_ms: int = 0
    ) -> bool:
        """Queue a record. Return False if the outbox is full or not bound to a node.

        Gossip that does not fit marks the link as lagging; a digest exchange repairs the peer once
        the queue has drained. If publications are queued, all queued gossip is dropped too, to free
        space for them. Otherwise only the new record is dropped, or a four-part answer that
        overflows the queue would be lost completely on every retry.

        `since` is the publish time. A publication expires after `max_age_ms`, unless that is 0.
        """
        if self.node_id is None:
            return False
        if not self._fits(record):
            if publication:
                self.sent.dropped_publications += 1
            else:
                dropped_before = self.sent.dropped_gossip
                self.sent.dropped_gossip += 1
                if any(kind != _GOSSIP for _, kind in self._records):
                    self._drop_gossip()
                self.lagging = True
                dropped = self.sent.dropped_gossip - dropped_before
                self.sent.report(Report("dropped_gossip", self.node_id, dropped))
            return False
        if since is not None:
            self._stamp(since, max_age_ms)
        self._append(record, _PUBLICATION if publication else _GOSSIP)
        return True

    def _fits(self, record: bytes) -> bool:
        # An empty outbox ignores `bytes_max`, which the longest record exceeds on its own.
        queued_bytes = self.queued_bytes
        if queued_bytes and queued_bytes + len(record) > self.bytes_max:
            return False
        if self.budget.fits(record, queued_bytes):
            return True
        if self.node_id is not None:
            self.sent.report(Report("outboxes_full", self.node_id, 1))
        return False

    def _append(self, record: bytes, kind: int) -> None:
        self._records.append((record, kind))
        self.queued_bytes += len(record)
        self.budget.charge(record)

    def room_bytes(self, frame_bytes: int, high_water_bytes: int) -> int:
        """Return the largest size for `add` that fits one frame and the high-water mark."""
        if self.node_id is None:
            return 0
        below_mark = self.mark_bytes(high_water_bytes) - self.queued_bytes
        return min(
            max(min(frame_bytes, self.window_bytes // 2), self._batch_frame_bytes), below_mark
        )

    @property
    def _batch_frame_bytes(self) -> int:
        return min(WIDE_FRAME_BYTES, self.window_bytes // 4)

    def add(self, record: bytes, publications: int, since: float | None = None) -> None:
        """Queue a batch of at most `room_bytes`. Repeating the last call has no effect."""
        if not self._records or self._records[-1][0] is not record:
            if since is not None:
                self._stamp(since, 0)
            self._append(record, publications)

    def put_confirmed(self, record: bytes, since: float | None = None, max_age_ms: int = 0) -> bool:
        """Queue a record that is resent if lost. Return whether it was queued."""
        if self.node_id is None or not self._fits(record):
            return False
        if since is not None:
            self._stamp(since, max_age_ms)
        self._append(record, _CONFIRMED)
        return True

    def put_behind(self, probe: bytes) -> None:
        """Queue a probe behind all other records. A probe is short, so limits are ignored."""
        self._append(probe, _GOSSIP)

    def next_frame(  # noqa: PLR0915  (one pass over what is queued)
        self, frame_bytes: int, now: float, records_max: int = 4096
    ) -> tuple[NodeId, list[bytes], int] | None:
        """Dequeue the next frame: its receiver, its records, and the publications sent before.

        Return None if nothing can be sent. A frame has at most about `frame_bytes`, less on a slow
        link and more for a publish batch (see `WIDE_FRAME_BYTES`). The caller numbers the frame
        with `next_seq()` and keeps it until the transport accepts it.
        """
        if self._greetings:
            to, record = self._greetings.popleft()
            return to, [record], self.sent.count_for(to)
        if self.node_id is None or not (self._urgent or self._records):
            return None
        limit = min(frame_bytes, self.window_bytes // 2)
        records: list[bytes] = []
        urgent_bytes = 0
        while self._urgent and urgent_bytes < frame_bytes:
            urgent_bytes += len(self._urgent[0])
            records.append(self._urgent.popleft())
        size = publications = 0
        confirmed = False
        queue, budget = self._records, self.budget
        announced_age, age = (0, 0), self._age_at(now)
        if self.in_flight_bytes >= self.window_bytes:
            records_max = 0
        while queue and len(records) < records_max:
            record, kind = queue[0]
            record_bytes = len(record)
            if kind == _STAMP or (kind and 0 < age[1] < age[0] and not self._chunk_offset):
                age = self._discard_first(now)  # a stamp or an expired message
                continue
            left = record_bytes - self._chunk_offset
            if size + left > limit and (
                size or kind <= 1 or record_bytes > self._batch_frame_bytes or self._chunk_offset
            ):
                if not size:  # the record alone exceeds a frame
                    size = limit
                    records.append(self._chunk(record, limit))
                break
            if kind and age != announced_age:
                announced_age = self._append_age(self.node_id, age, records)
            if self._chunk_offset:
                records.append(self._chunk(record, left))
                self._end_chunking()
            else:
                records.append(record)
            queue.popleft()
            # `Budget.release` inlined: runs hundreds of times a frame.
            if record_bytes < SHARED_BYTES:
                budget.bytes -= record_bytes
            else:
                budget.release(record)
            size += left
            if kind > 0:
                publications += kind
            elif kind == _CONFIRMED:
                confirmed = True
        if not records:
            return None
        if confirmed and (terms := self._terms(self.node_id)) is not None:
            records.insert(0, terms)
        before = self.sent.count_for(self.node_id)
        self.queued_bytes -= size
        if size:  # the next `next_seq()` gives this frame `self.seq`
            self._unacked.append((self.seq, size, publications, now))
            self.in_flight_bytes += size
        if publications:
            self.in_flight_publications += publications
            self.sent.add(self.node_id, publications)
        return self.node_id, records, before

    def _age_at(self, now: float) -> tuple[int, int]:
        """Return the next publication's age (0 if negligible) and age limit, in milliseconds."""
        since, max_age_ms = self._age
        waited_s = now - since
        return (int(1000 * waited_s) if waited_s >= STAMP_EVERY_S else 0), max_age_ms

    def _discard_first(self, now: float) -> tuple[int, int]:
        """Discard the leading stamp or expired record, and return the age of the next records.

        An expired publication counts as settled and not as lost: its publisher set the limit.
        """
        record, kind = self._records.popleft()
        self.budget.release(record)
        self.queued_bytes -= len(record)
        if kind == _STAMP:
            self._age = _Stamp.unpack(record)
        elif kind > 0:
            self.sent.expired += kind
            self.settled += kind
        return self._age_at(now)

    def _append_age(
        self, node_id: NodeId, age: tuple[int, int], records: list[bytes]
    ) -> tuple[int, int]:
        if (record := self._encode_age(node_id, *age)) is not None:
            records.append(record)
        return age

    @property
    def idle(self) -> bool:
        """Whether the outbox is bound and empty, and the send window is open."""
        queued = self._records or self._urgent or self._greetings
        return not queued and self.node_id is not None and self.in_flight_bytes < self.window_bytes

    def record_direct_send(self, size_bytes: int, now: float) -> tuple[NodeId, int, int]:
        """Account for one publication that bypasses the queue of an `idle` outbox.

        Equivalent to `put`, `next_frame` and `next_seq`. Return the receiver, the frame's sequence
        number and the count of publications sent before.
        """
        assert self.node_id is not None
        seq = self.seq
        self._unacked.append((seq, size_bytes, 1, now))
        self.in_flight_bytes += size_bytes
        self.in_flight_publications += 1
        self.seq = seq + 1
        return self.node_id, seq, self.sent.add(self.node_id, 1)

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

    def release(self, link: int, seq: int, now: float) -> None:
        """Handle the peer's acknowledgement of the frames of `link` up to `seq`."""
        if link != self.link:
            return
        released_bytes, drawn_at = 0, None
        while self._unacked and self._unacked[0][0] <= seq:
            _, size, publications, drawn_at = self._unacked.popleft()
            released_bytes += size
            self.in_flight_publications -= publications
            self.settled += publications
            self.sent.acknowledged += publications
        self.in_flight_bytes -= released_bytes
        if drawn_at is not None:
            self._adapt_window(released_bytes, now - drawn_at, now)

    def _adapt_window(self, released_bytes: int, rtt_s: float, now: float) -> None:
        """Grow or shrink the send window according to the queueing delay: see `WAIT_LOW_S`."""
        if self._best_rtt_s == inf:
            self._best_rtt_s = rtt_s
            return  # no baseline yet: on a slow link the first sample may be mostly queueing
        self._best_rtt_s = min(self._best_rtt_s, rtt_s)
        waited_s = rtt_s - self._best_rtt_s
        if waited_s < WAIT_LOW_S:
            grown = self.window_bytes + released_bytes  # doubles in each round trip
            self.window_bytes = min(grown, self.credit_bytes)
        elif waited_s > WAIT_HIGH_S and now >= self._shrink_at:
            self.window_bytes = max(self.window_bytes // 2, WINDOW_MIN_BYTES)
            self._shrink_at = now + rtt_s  # frames already in flight will show the same delay

    @property
    def unacknowledged_since(self) -> float:
        """When the oldest frame in flight was sent; infinite if no acknowledgement is owed."""
        owed = self.in_flight_publications or self.in_flight_bytes >= self.window_bytes
        return self._unacked[0][3] if owed and self._unacked else inf

    @property
    def has_publications(self) -> bool:
        if self.in_flight_publications:
            return True
        return any(kind > 0 for _, kind in reversed(self._records))

    @property
    def unacknowledged(self) -> int:
        """The number of publications that are queued or in flight."""
        queued = sum([max(kind, 0) for _, kind in self._records])
        return self.in_flight_publications + queued

    def recount(self) -> None:
        """Recount the queued bytes: an interrupt may have left the queue and its count unequal.

        The caller clears the budget first, once for all outboxes.
        """
        self.queued_bytes = sum(len(record) for record, _ in self._records) - self._chunk_offset
        for record, _ in self._records:
            self.budget.charge(record)

    def mark_bytes(self, high_water_bytes: int) -> int:
        """Return the size above which publishers wait. A nearly full budget lowers it."""
        return min(high_water_bytes, self.budget.share_bytes // 2)

    def _drop_gossip(self) -> None:
        if self._records and not self._records[0][1]:
            self._end_chunking()
        for record, kind in self._records:
            if not kind:
                self.budget.release(record)
        kept = deque(item for item in self._records if item[1])
        self.sent.dropped_gossip += len(self._records) - len(kept)
        self._records = kept
        self.queued_bytes = sum(len(record) for record, _ in kept) - self._chunk_offset

    def _drop_records(self) -> None:
        self._end_chunking()
        self._urgent.clear()
        unsent = 0
        for record, kind in self._records:
            self.budget.release(record)
            if kind > 0:
                unsent += kind
            else:
                self.sent.dropped_gossip += kind == _GOSSIP
        self.sent.dropped_publications += unsent
        self._records.clear()
        self._stamped = (float("-inf"), 0)
        self.queued_bytes = 0
        unknown, self.in_flight_publications = self.in_flight_publications, 0
        self.settled += unsent + unknown
        if self.node_id is not None and (unsent or unknown):
            self.sent.lose(self.node_id, unsent=unsent, unknown=unknown)


class SendCounters:
    """Counts sent publications per node, and their outcomes in total.

    Each frame carries the count for its receiver, so the count must outlive a link. Beyond
    `NODE_IDS_MAX` nodes, the least recently used count is evicted and restarts at 0.
    """

    NODE_IDS_MAX: Final = 1024

    def __init__(
        self, report: Callable[[Report], object], on_loss: Callable[[NodeId, int], object]
    ) -> None:
        self.report = report
        self._on_loss = on_loss
        self.dropped_gossip = self.dropped_publications = self.dropped_urgent = 0
        self.publications = 0
        self.expired = 0  # exceeded their age limit before they were sent
        self.acknowledged = 0
        self.unknown = 0  # in flight when the link broke: they may have arrived
        self.unsent = 0  # still queued when the link broke
        self._to: dict[NodeId, int] = {}

    def count_for(self, node_id: NodeId) -> int:
        return self._to.get(node_id, 0)

    def add(self, node_id: NodeId, publications: int) -> int:
        """Count more publications sent to `node_id`, and return the previous count."""
        self.publications += publications
        before = self._to.pop(node_id, 0)
        self._to[node_id] = before + publications  # in order of use
        if len(self._to) > self.NODE_IDS_MAX:
            del self._to[next(iter(self._to))]
        return before

    def lose(self, node_id: NodeId, *, unsent: int, unknown: int) -> None:
        """Count and report the publications affected by a broken link to `node_id`."""
        self.unsent += unsent
        self.unknown += unknown
        self._on_loss(node_id, unsent + unknown)
        for kind, count in (("lost_unsent", unsent), ("lost_unknown", unknown)):
            if count:
                self.report(Report(kind, node_id, count))
