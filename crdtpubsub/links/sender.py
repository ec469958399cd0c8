"""All outboxes of a node, and how their frames get to the transport. Shared by both drivers."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from math import inf
from typing import Protocol

from crdtpubsub.engine.engine import Engine
from crdtpubsub.links.batch import GATHERED_BYTES_MAX, PublishBatch
from crdtpubsub.links.budget import Budget
from crdtpubsub.links.outbox import Outbox, SendCounters
from crdtpubsub.names import NodeId
from crdtpubsub.wire.encode import Encoder, frame
from crdtpubsub.wire.limits import CHUNK, U32_MAX
from crdtpubsub.wire.messages import Age, Header

FRAMES_PER_TURN = 8
OVERDUE_S = 1.0
"""A link whose publications stay unacknowledged for this long is probed: its path may be dead."""

DIRECT_INTERVAL_S = 0.0003
"""The shortest interval between sends from callers' threads (GCRA, ITU-T I.371). A burst of two is
allowed, because a late timer causes one. The I/O thread batches faster traffic."""
DIRECT_LINKS_MAX = 4
"""A caller's thread sends directly on at most this many links, at about 15 us each."""
DIRECT_BYTES_MAX = 4096


class FrameSink(Protocol):
    """The part of a transport that takes frames; see `transport/base.py:Transport`."""

    def try_send(self, endpoint: str, frame: bytes) -> bool:
        """Queue a frame, or return False and have `Sender.writable` called when there is space."""

    def send_asleep(self, endpoint: str, frame: bytes) -> bool:
        """Try to queue a frame from any thread while the I/O thread sleeps."""


@dataclass(slots=True)
class LinkSender:
    """The outbox and the send state of one link."""

    outbox: Outbox
    parked: bytes | None = None  # a frame the transport did not take yet
    blocked: bool = False
    progress_at: float = 0.0  # time of the peer's last acknowledgement
    stalled: bool = False  # a publisher timed out on this link; others no longer wait for it
    awaited: bool = False  # a publisher found the outbox above its mark; until there is space


class Sender:
    """All outboxes of a node. Any thread fills them under the lock; the I/O thread drains them."""

    def __init__(
        self,
        engine: Engine,
        lock: AbstractContextManager[object],
        cluster: bytes,
        encoder: Encoder,
        clock: Callable[[], float],
        sent: SendCounters,
    ) -> None:
        """Send for `engine` in the cluster with the tag `cluster`. `clock` is the engine's."""
        self.config = config = engine.config
        self.lock = lock
        self.encoder = encoder
        self.clock = clock
        self.sent = sent
        self.budget = Budget(config.outboxes_bytes_max)
        self.outbox_bytes_max = config.outbox_bytes_max
        self.links: dict[str, LinkSender] = {}  # by endpoint
        self.to_drain: set[str] = set()  # endpoints that may have a frame to send
        self.open: PublishBatch | None = None  # being filled; ordered after all queued records
        self.drained_records = 0  # in the last drain
        self.streamed = 0  # total of publications queued or sent as `Publications`
        self._engine = engine
        self._cluster = cluster
        self._overdue_at = 0.0  # when `overdue` next looks at all links
        self._direct_at = -inf  # when the rate limit expects the next direct send

    # ---------------------------------------------------------------- under the lock

    def add(self, endpoint: str) -> None:
        """Create the outbox for a newly dialled link. Idempotent."""
        if endpoint not in self.links:
            limits = self.outbox_bytes_max, self.config.link_credit_bytes
            outbox = Outbox(*limits, self.sent, self.budget, self._terms, self._age)
            self.links[endpoint] = LinkSender(outbox)

    def _terms(self, node_id: NodeId) -> bytes | None:
        terms = self._engine.confirmed_sender.terms(node_id)
        return None if terms is None else self.encoder.message(terms)

    def _age(self, node_id: NodeId, waited_ms: int, max_ms: int) -> bytes | None:
        if not self._engine.knows_age(node_id):
            return None
        return self.encoder.message(Age(min(waited_ms, U32_MAX), min(max_ms, U32_MAX)))

    def shut(self, endpoint: str) -> None:
        """Remove a link, and count its queued records as lost."""
        self.seal()
        self.to_drain.discard(endpoint)
        if (link := self.links.pop(endpoint, None)) is not None:
            link.outbox.clear()

    def connected(self, endpoint: str, number: int) -> None:
        """Reset the outbox of `endpoint` after a handshake."""
        self.seal()
        if (link := self.links.get(endpoint)) is not None:
            link.outbox.connected(number)
            link.parked, link.blocked, link.stalled = None, False, False

    def bind(self, endpoint: str, node_id: NodeId) -> None:
        self.seal()
        if (link := self.links.get(endpoint)) is not None:
            link.outbox.bind(node_id)

    def disconnected(self, endpoint: str) -> None:
        """Clear and block the outbox of a broken connection."""
        self.seal()
        if (link := self.links.get(endpoint)) is not None:
            link.outbox.clear()
            link.parked, link.blocked, link.stalled = None, True, False

    def writable(self, endpoint: str) -> None:
        if (link := self.links.get(endpoint)) is not None:
            link.blocked = False
            self.to_drain.add(endpoint)

    def put_gossip(self, endpoint: str, record: bytes) -> bool:
        """Queue a gossip record; return whether it was dropped because the link is lagging."""
        self.seal()
        if (link := self.links.get(endpoint)) is None:
            return False
        if link.outbox.put(record, publication=False):
            self.to_drain.add(endpoint)
            return False
        return link.outbox.lagging

    def put_confirmed(
        self, endpoint: str, record: bytes, since: float, max_age_ms: int = 0
    ) -> None:
        """Queue a confirmed message. The engine resends it if it is lost or does not fit."""
        self.seal()
        link = self.links.get(endpoint)
        if link is not None and link.outbox.put_confirmed(record, since, max_age_ms):
            self.to_drain.add(endpoint)

    def put_urgent(self, endpoint: str, record: bytes) -> None:
        if (link := self.links.get(endpoint)) is not None:
            link.outbox.put_urgent(record)
            self.to_drain.add(endpoint)

    def request_acks(self, probe: bytes) -> None:
        """Queue a probe behind the publications that a peer has not acknowledged."""
        self.seal()
        for endpoint, link in self.links.items():
            if link.outbox.has_publications:
                link.outbox.put_behind(probe)
                self.to_drain.add(endpoint)

    def give_up(self, node_ids: Container[NodeId]) -> None:
        """Drop the queued and unacknowledged records for `node_ids`, and count them as lost."""
        self.seal()
        for link in self.links.values():
            if link.outbox.node_id in node_ids:
                link.outbox.clear()

    def release(self, endpoint: str, number: int, seq: int) -> None:
        """Handle the peer's acknowledgement, which may open the send window."""
        if (link := self.links.get(endpoint)) is not None:
            link.progress_at = now = self.clock()
            link.outbox.release(number, seq, now)
            if link.outbox:
                self.to_drain.add(endpoint)

    def publish(self, endpoint: str, record: bytes, full: list[str], max_age_ms: int = 0) -> bool:
        """Queue a publication; note the link in `full` if it is above its high-water mark."""
        self.seal()
        link = self.links.get(endpoint)
        if link is None:
            return False
        if link.outbox.queued_bytes > link.outbox.mark_bytes(self.config.outbox_high_water_bytes):
            if link.stalled:
                self.sent.dropped_publications += 1
                return False
            full.append(endpoint)
            link.awaited = True
        else:
            link.stalled = False
        now = self.clock()
        if not link.outbox.put(record, publication=True, since=now, max_age_ms=max_age_ms):
            return False
        self.to_drain.add(endpoint)
        return True

    def gather(self, batch: PublishBatch, payload: bytes) -> bool:
        """Add `payload` to `batch`. Return False if a link is full or `payload` is too long.

        A batch stays small enough to need no chunks and to exceed no high-water mark. At most one
        is open, and any other write to an outbox seals it first, which preserves the order.
        """
        if self.open is batch and batch.take(payload):
            return True
        self.seal()
        limits = self.config.frame_bytes, self.config.outbox_high_water_bytes
        room_bytes = GATHERED_BYTES_MAX
        for _, endpoint in batch.links:
            if (link := self.links.get(endpoint)) is None:
                return False
            room_bytes = min(room_bytes, link.outbox.room_bytes(*limits))
            if room_bytes <= 0:
                return False
            link.stalled = False
        batch.room_bytes = room_bytes - batch.head_bytes
        batch.closed = False
        self.open = batch
        if batch.take(payload):
            return True
        self.seal()  # another thread may have added a payload meanwhile
        return False

    def seal(self) -> None:
        """Encode the open batch once and queue it on all its links. The caller holds the lock.

        After an interrupt the next call resumes, without loss or duplication.
        """
        if (batch := self.open) is None:
            return
        batch.closed = True  # set first: a lock-free publisher checks it after appending
        now = self.clock()
        while payloads := batch.payloads:
            if not batch.record:
                batch.left = [endpoint for _, endpoint in batch.links]
                batch.encoded = payloads[:CHUNK]
                batch.record = self.encoder.publications(batch.scope, batch.channel, batch.encoded)
            count = len(batch.encoded)
            while batch.left:
                endpoint = batch.left[-1]
                self.links[endpoint].outbox.add(batch.record, count, now)
                self.to_drain.add(endpoint)
                batch.left.pop()
            self.streamed += count  # no signal handler runs between here and the next iteration
            del payloads[:count]
            batch.record = b""
        self.open = None

    @property
    def gathered(self) -> int:
        return 0 if self.open is None else len(self.open.payloads)

    def room_at(self, endpoint: str) -> float | None:
        """Return when a full outbox last made progress, or None if the outbox has space."""
        link, high_water_bytes = self.links.get(endpoint), self.config.outbox_high_water_bytes
        if link is None or link.outbox.queued_bytes <= link.outbox.mark_bytes(high_water_bytes):
            return None
        return link.progress_at

    def greet(self, endpoint: str, to: NodeId, record: bytes) -> None:
        if (link := self.links.get(endpoint)) is not None:
            link.outbox.greet(to, record)
            self.to_drain.add(endpoint)

    def recover(self) -> None:
        """Repair the state after an interrupt: recount the bytes and mark every link as ready."""
        self.seal()
        self.budget.clear()
        for endpoint, link in self.links.items():
            link.outbox.recount()
            self.to_drain.add(endpoint)

    @property
    def ready(self) -> bool:
        """Whether the I/O thread has something to drain."""
        return self.open is not None or bool(self.to_drain)

    @property
    def has_publications(self) -> bool:
        outboxes = [link.outbox for link in self.links.values()]
        return self.open is not None or any(outbox.has_publications for outbox in outboxes)

    def unacknowledged(self) -> Iterator[tuple[NodeId, int]]:
        """Yield each busy peer and its unacknowledged publications; 0 if only gossip waits."""
        gathered = set() if self.open is None else {endpoint for _, endpoint in self.open.links}
        for endpoint, link in self.links.items():
            count = link.outbox.unacknowledged + (self.gathered if endpoint in gathered else 0)
            if link.outbox.node_id is not None and (count or link.outbox.queued_bytes):
                yield link.outbox.node_id, count

    def overdue(self) -> list[str]:
        """Return the endpoints whose acknowledgement is overdue, at most twice in `OVERDUE_S`."""
        now = self.clock()
        if now < self._overdue_at:
            return []
        self._overdue_at = now + OVERDUE_S / 2
        return [
            endpoint
            for endpoint, link in self.links.items()
            if max(link.outbox.unacknowledged_since, link.progress_at) <= now - OVERDUE_S
        ]

    def unacknowledged_by_outbox(self) -> Iterator[tuple[tuple[NodeId, Outbox], int]]:
        """Yield each node and outbox with pending publications, and the `settled` to wait for."""
        self.seal()
        for link in self.links.values():
            outbox = link.outbox
            if outbox.node_id is not None and (count := outbox.unacknowledged):
                yield (outbox.node_id, outbox), outbox.settled + count

    def counters(self) -> dict[str, int]:
        sent = self.sent
        return {
            "publications": self.streamed + self.gathered,
            "publications_sent": sent.publications,
            "publications_acknowledged": sent.acknowledged,
            "publications_unacknowledged": sent.unknown,
            "publications_unsent": sent.unsent,
            "dropped_publications": sent.dropped_publications,
            "dropped_gossip": sent.dropped_gossip,
            "dropped_urgent": sent.dropped_urgent,
            "expired": sent.expired,
            "outbox_bytes": sum([link.outbox.queued_bytes for link in self.links.values()]),
            "outboxes_bytes": self.budget.bytes,
            "outboxes_full": self.budget.refused,
        }

    # ---------------------------------------------------------------- direct sends
    # Waking the I/O thread takes longer than sending a frame, so callers send occasional frames
    # themselves while that thread sleeps: 50 instead of 110 us of latency. Requires the lock.

    def send_directly(self, transport: FrameSink) -> None:
        """Send the next frame of each ready link, within the limits on direct sends.

        The I/O thread draws no frame while the caller holds the lock, so frames keep their order.
        An interrupt may lose a frame; the peer then sees a gap in the frame numbers.
        """
        links = len(self.to_drain) + (0 if self.open is None else len(self.open.links))
        now = self.clock()
        if not links or links > DIRECT_LINKS_MAX or self._direct_at - now > DIRECT_INTERVAL_S:
            return
        self._direct_at = max(self._direct_at, now) + DIRECT_INTERVAL_S
        self.seal()
        for endpoint in sorted(self.to_drain):
            link = self.links.get(endpoint)
            if link is None or link.blocked or link.parked is not None or link.outbox.lagging:
                continue
            if (drawn := self._next_frame(link, now)) is not None:
                data = frame(*drawn)
                if not transport.send_asleep(endpoint, data):
                    link.parked = data
                    continue
            if not link.outbox:
                self.to_drain.discard(endpoint)

    def publish_directly(self, transport: FrameSink, batch: PublishBatch, payload: bytes) -> bool:
        """Send one publication on idle links without queueing it, which halves its cost.

        Return False, with nothing changed, if a link is busy or a limit on direct sends applies.
        """
        if self.open is not None or self.to_drain or len(payload) > DIRECT_BYTES_MAX:
            return False
        now, links = self.clock(), batch.links
        if len(links) > DIRECT_LINKS_MAX or self._direct_at - now > DIRECT_INTERVAL_S:
            return False
        for _, endpoint in links:
            link = self.links.get(endpoint)
            if link is None or link.blocked or link.stalled or link.parked or not link.outbox.idle:
                return False
        self._direct_at = max(self._direct_at, now) + DIRECT_INTERVAL_S
        record = self.encoder.publications(batch.scope, batch.channel, (payload,))
        for _, endpoint in links:
            link = self.links[endpoint]
            to, seq, before = link.outbox.record_direct_send(len(record), now)
            header = Header(self._cluster, self._engine.me, to, link.outbox.link, seq, before)
            data = frame(self.encoder.header(header), (record,))
            if not transport.send_asleep(endpoint, data):
                link.parked = data
                self.to_drain.add(endpoint)
        self.streamed += 1
        return True

    # ---------------------------------------------------------------- the I/O thread

    def drain(
        self, transport: FrameSink, on_error: Callable[[str, Exception], object]
    ) -> list[str]:
        """Pass a few frames per link to the transport, taking the lock for each.

        Return the endpoints that have caught up: they lag no more, or have room for a publisher
        that waits. A link that fails is blocked, and passed to `on_error`.
        """
        caught_up: list[str] = []
        self.drained_records, before = 0, self.sent.publications
        if self.open is not None:
            with self.lock:
                self.seal()
        for endpoint in sorted(self.to_drain):
            link = self.links.get(endpoint)
            try:
                done = link is None or link.blocked or self._drain_link(transport, endpoint, link)
            except Exception as error:  # noqa: BLE001 - one failing link must not stop the others
                assert link is not None
                link.parked, link.blocked, done = None, True, True
                on_error(endpoint, error)
            if done:
                self.to_drain.discard(endpoint)
                with self.lock:
                    if link is not None and not link.blocked:
                        if link.outbox:  # refilled since the last check
                            self.to_drain.add(endpoint)
                        elif self._has_caught_up(endpoint, link):
                            caught_up.append(endpoint)
        self.drained_records = max(self.drained_records, self.sent.publications - before)
        return caught_up

    def _has_caught_up(self, endpoint: str, link: LinkSender) -> bool:
        drained = link.outbox.lagging and not link.outbox.queued_bytes
        has_room = link.awaited and self.room_at(endpoint) is None
        link.outbox.lagging &= not drained
        link.awaited &= not has_room
        return drained or has_room

    def put_last(self, record: bytes) -> None:
        """Queue `record` ahead of the backlog, on every link that still has one."""
        self.seal()
        for endpoint, link in self.links.items():
            if link.outbox.queued_bytes and link.outbox.node_id is not None:
                self.greet(endpoint, link.outbox.node_id, record)

    def _drain_link(self, transport: FrameSink, endpoint: str, link: LinkSender) -> bool:
        """Send up to `FRAMES_PER_TURN` frames. Return whether the link is empty or blocked."""
        for _ in range(FRAMES_PER_TURN):
            with self.lock:
                drawn = None
                if link.parked is None and (drawn := self._next_frame(link, self.clock())) is None:
                    return True
            if drawn is not None:
                link.parked = frame(*drawn)
                self.drained_records += len(drawn[1])
            assert link.parked is not None
            if not transport.try_send(endpoint, link.parked):
                link.blocked = True
                return True
            link.parked = None
        return False

    def _next_frame(self, link: LinkSender, now: float) -> tuple[bytes, list[bytes]] | None:
        """Return the header and the records of the next frame, if one can be sent."""
        outbox = link.outbox
        if (drawn := outbox.next_frame(self.config.frame_bytes, now)) is None:
            return None
        to, records, published = drawn
        seq = outbox.next_seq()
        header = Header(self._cluster, self._engine.me, to, outbox.link, seq, published)
        return self.encoder.header(header), records
