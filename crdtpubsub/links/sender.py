"""All outboxes of a node, and how their frames get to the transport. Shared by both drivers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from crdtpubsub.config import Config
from crdtpubsub.links.batch import PublishBatch
from crdtpubsub.links.budget import Budget
from crdtpubsub.links.outbox import Outbox
from crdtpubsub.links.sent import Sent
from crdtpubsub.names import NodeId
from crdtpubsub.wire.codec import CHUNK, Encoder, chunk, frame
from crdtpubsub.wire.messages import Header

__all__ = ["Line", "Sender"]

FRAMES_PER_TURN = 8
OVERDUE_S = 1.0
"""A link whose publications stay unacknowledged for this long is probed: its path may be dead."""

Batch = TypeVar("Batch", bound=PublishBatch)


class FrameSink(Protocol):
    """The part of a transport that takes frames; see `transport/base.py:Transport`."""

    def try_send(self, endpoint: str, frame: bytes) -> bool:
        """Queue a frame, or return False and have `Sender.writable` called when there is space."""
        ...

    def send_asleep(self, endpoint: str, frame: bytes) -> bool:
        """Try to queue a frame from any thread while the I/O thread sleeps."""
        ...


@dataclass(slots=True)
class Line:
    """The outbox and the send state of one link."""

    outbox: Outbox
    parked: bytes | None = None  # a frame the transport did not take yet
    blocked: bool = False
    progress_at: float = 0.0  # time of the peer's last acknowledgement
    stalled: bool = False  # a publisher timed out on this link; others no longer wait for it
    awaited: bool = False  # a publisher found the outbox above its mark; until there is space

    @property
    def idle(self) -> bool:
        """Whether a new record could be sent at once."""
        busy = self.blocked or self.stalled or self.parked is not None
        return not busy and self.outbox.idle


@dataclass(slots=True)
class Sender(Generic[Batch]):
    """All outboxes of a node. Any thread fills them under the lock; the I/O thread drains them."""

    transport: FrameSink
    lock: AbstractContextManager[object]
    config: Config
    cluster: bytes
    me: NodeId
    encoder: Encoder
    clock: Callable[[], float]  # monotonic, in seconds
    sent: Sent = field(default_factory=Sent)
    budget: Budget = field(init=False)
    outbox_bytes_max: int = field(init=False)
    terms: Callable[[NodeId], bytes | None] = lambda _node_id: None
    age: Callable[[NodeId, int, int], bytes | None] = lambda _node_id, _waited_ms, _max_ms: None
    drained_records: int = 0  # in the last drain
    # Endpoints that dropped gossip, for the engine.
    lagging: list[str] = field(default_factory=list)
    open: Batch | None = None  # the batch being filled; ordered after all queued records
    streamed: int = 0  # total of publications queued or sent as `Publications`
    failed: list[tuple[str, Exception]] = field(default_factory=list)  # links to redial, and why
    lines: dict[str, Line] = field(default_factory=dict)
    to_drain: set[str] = field(default_factory=set)  # endpoints that may have a frame to send
    _overdue_at: float = 0.0  # when `overdue` next looks at all links
    _dropped: Counter[str] = field(default_factory=Counter)  # counts of closed links

    def __post_init__(self) -> None:
        """Create the budget that all outboxes share."""
        self.budget = Budget(self.config.outboxes_bytes_max)
        self.outbox_bytes_max = self.config.outbox_bytes_max

    # ---------------------------------------------------------------- under the lock

    def line(self, endpoint: str) -> Line | None:
        """Return the state of the link to `endpoint`, or None if it is not dialled."""
        return self.lines.get(endpoint)

    def add(self, endpoint: str) -> None:
        """Create the outbox for a newly dialled link. Idempotent."""
        config = self.config
        if endpoint not in self.lines:
            outbox = Outbox(
                self.outbox_bytes_max,
                config.link_credit_bytes,
                chunk,
                self.sent,
                self.budget,
                self.terms,
                age=self.age,
            )
            self.lines[endpoint] = Line(outbox)

    def shut(self, endpoint: str) -> None:
        """Remove a link, and count its queued records as lost."""
        self.seal()
        line = self.lines.pop(endpoint, None)
        self.to_drain.discard(endpoint)
        if line is None:
            return
        outbox = line.outbox
        outbox.clear()
        self._dropped["publications"] += outbox.dropped_publications
        self._dropped["gossip"] += outbox.dropped_gossip
        self._dropped["urgent"] += outbox.dropped_urgent

    def connected(self, endpoint: str, link: int) -> None:
        """Reset the outbox of `endpoint` after a handshake."""
        self.seal()
        if (line := self.lines.get(endpoint)) is not None:
            line.outbox.connected(link)
            line.parked, line.blocked, line.stalled = None, False, False

    def bind(self, endpoint: str, node_id: NodeId) -> None:
        """Record that the link to `endpoint` leads to `node_id`."""
        self.seal()
        if (line := self.lines.get(endpoint)) is not None:
            line.outbox.bind(node_id)

    def disconnected(self, endpoint: str) -> None:
        """Clear and block the outbox of a broken connection."""
        self.seal()
        if (line := self.lines.get(endpoint)) is not None:
            line.outbox.clear()
            line.parked, line.blocked, line.stalled = None, True, False

    def writable(self, endpoint: str) -> None:
        """Resume sending to `endpoint`: the transport accepts frames again."""
        if (line := self.lines.get(endpoint)) is not None:
            line.blocked = False
            self.to_drain.add(endpoint)

    def put_gossip(self, endpoint: str, record: bytes) -> bool:
        """Queue a gossip record. Return False if it was dropped; anti-entropy repairs that."""
        self.seal()
        if (line := self.lines.get(endpoint)) is None:
            return False
        if line.outbox.put(record, publication=False):
            self.to_drain.add(endpoint)
            return True
        if line.outbox.lagging and endpoint not in self.lagging:
            self.lagging.append(endpoint)
        return False

    def put_confirmed(
        self, endpoint: str, record: bytes, since: float, max_age_ms: int = 0
    ) -> None:
        """Queue a confirmed message. The engine resends it if it is lost or does not fit."""
        self.seal()
        line = self.lines.get(endpoint)
        if line is not None and line.outbox.put_confirmed(record, since, max_age_ms):
            self.to_drain.add(endpoint)

    def put_urgent(self, endpoint: str, record: bytes) -> None:
        """Queue a record ahead of all others."""
        if (line := self.lines.get(endpoint)) is not None:
            line.outbox.put_urgent(record)
            self.to_drain.add(endpoint)

    def request_acks(self, probe: bytes) -> None:
        """Queue a probe behind the publications that a peer has not acknowledged."""
        self.seal()
        for endpoint, line in self.lines.items():
            if line.outbox.has_publications:
                line.outbox.put_behind(probe)
                self.to_drain.add(endpoint)

    def give_up(self, node_ids: Container[NodeId]) -> None:
        """Drop the queued and unacknowledged records for `node_ids`, and count them as lost."""
        self.seal()
        for line in self.lines.values():
            if line.outbox.node_id in node_ids:
                line.outbox.clear()

    def release(self, endpoint: str, link: int, seq: int) -> None:
        """Handle the peer's acknowledgement, which may open the send window."""
        if (line := self.lines.get(endpoint)) is not None:
            line.progress_at = now = self.clock()
            line.outbox.release(link, seq, now)
            if line.outbox:
                self.to_drain.add(endpoint)

    def publish(self, endpoint: str, record: bytes, full: list[str], max_age_ms: int = 0) -> bool:
        """Queue a publication; note the link in `full` if it is above its high-water mark."""
        self.seal()
        line = self.lines.get(endpoint)
        if line is None:
            return False
        if line.outbox.queued_bytes > line.outbox.mark_bytes(self.config.outbox_high_water_bytes):
            if line.stalled:
                line.outbox.dropped_publications += 1
                return False
            full.append(endpoint)
            line.awaited = True
        else:
            line.stalled = False
        now = self.clock()
        if not line.outbox.put(record, publication=True, since=now, max_age_ms=max_age_ms):
            return False
        self.to_drain.add(endpoint)
        return True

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
                self.lines[endpoint].outbox.add(batch.record, count, now)
                self.to_drain.add(endpoint)
                batch.left.pop()
            self.streamed += count  # no signal handler runs between here and the next iteration
            del payloads[:count]
            batch.record = b""
        self.open = None

    @property
    def gathered(self) -> int:
        """The number of publications in the open batch."""
        return 0 if self.open is None else len(self.open.payloads)

    def room_at(self, endpoint: str) -> float | None:
        """Return when a full outbox last made progress, or None if the outbox has space."""
        line, high_water_bytes = self.lines.get(endpoint), self.config.outbox_high_water_bytes
        if line is None or line.outbox.queued_bytes <= line.outbox.mark_bytes(high_water_bytes):
            return None
        return line.progress_at

    def stall(self, endpoint: str) -> int:
        """Stop publishers from waiting for this link until it drains. Return 1 if it exists."""
        if (line := self.lines.get(endpoint)) is None:
            return 0
        line.stalled = True
        return 1

    def greet(self, endpoint: str, to: NodeId, record: bytes) -> None:
        """Queue a greeting as its own frame."""
        if (line := self.lines.get(endpoint)) is not None:
            line.outbox.greet(to, record)
            self.to_drain.add(endpoint)

    def recover(self) -> None:
        """Repair the state after an interrupt: recount the bytes and mark every link as ready."""
        self.seal()
        self.budget.clear()
        for endpoint, line in self.lines.items():
            line.outbox.recount()
            self.to_drain.add(endpoint)

    @property
    def ready(self) -> bool:
        """Whether the I/O thread has something to drain."""
        return self.open is not None or bool(self.to_drain)

    @property
    def has_publications(self) -> bool:
        """Whether any publication still awaits its receiver's acknowledgement."""
        outboxes = [line.outbox for line in self.lines.values()]
        return self.open is not None or any(outbox.has_publications for outbox in outboxes)

    def unacknowledged(self) -> Iterator[tuple[NodeId, int]]:
        """Yield each busy peer and its unacknowledged publications; 0 if only gossip waits."""
        gathered = set() if self.open is None else {endpoint for _, endpoint in self.open.links}
        for endpoint, line in self.lines.items():
            count = line.outbox.unacknowledged + (self.gathered if endpoint in gathered else 0)
            if line.outbox.node_id is not None and (count or line.outbox.queued_bytes):
                yield line.outbox.node_id, count

    def overdue(self) -> list[str]:
        """Return the endpoints whose acknowledgement is overdue, at most twice in `OVERDUE_S`."""
        now = self.clock()
        if now < self._overdue_at:
            return []
        self._overdue_at = now + OVERDUE_S / 2
        return [
            endpoint
            for endpoint, line in self.lines.items()
            if max(line.outbox.unacknowledged_since, line.progress_at) <= now - OVERDUE_S
        ]

    def accounts(self) -> Iterator[tuple[tuple[NodeId, Outbox], int]]:
        """Yield each node and outbox with pending publications, and the `settled` to wait for."""
        self.seal()
        for line in self.lines.values():
            outbox = line.outbox
            if outbox.node_id is not None and (count := outbox.unacknowledged):
                yield (outbox.node_id, outbox), outbox.settled + count

    def queued_bytes(self) -> int:
        """Return the bytes queued in all outboxes."""
        return sum(line.outbox.queued_bytes for line in self.lines.values())

    def dropped_urgent(self) -> int:
        """Return the number of urgent records dropped on overflow."""
        outboxes = [line.outbox for line in self.lines.values()]
        return self._dropped["urgent"] + sum(outbox.dropped_urgent for outbox in outboxes)

    def dropped(self) -> tuple[int, int]:
        """Return the numbers of dropped publications and dropped gossip records."""
        outboxes = [line.outbox for line in self.lines.values()]
        return (
            self._dropped["publications"] + sum(outbox.dropped_publications for outbox in outboxes),
            self._dropped["gossip"] + sum(outbox.dropped_gossip for outbox in outboxes),
        )

    # ---------------------------------------------------------------- the I/O thread

    def drain(self) -> list[str]:
        """Pass a few frames per link to the transport. Return the endpoints that ran empty."""
        emptied: list[str] = []
        self.drained_records, before = 0, self.sent.publications
        if self.open is not None:
            with self.lock:
                self.seal()
        for endpoint in sorted(self.to_drain):
            line = self.lines.get(endpoint)
            try:
                done = line is None or line.blocked or self._drain_line(endpoint, line)
            except Exception as error:  # noqa: BLE001 - one failing link must not stop the others
                assert line is not None
                line.parked, line.blocked, done = None, True, True
                self.failed.append((endpoint, error))
            if done:
                self.to_drain.discard(endpoint)
                with self.lock:
                    if line is not None and not line.blocked:
                        if line.outbox:  # refilled since the last check
                            self.to_drain.add(endpoint)
                        else:
                            emptied.append(endpoint)
        self.drained_records = max(self.drained_records, self.sent.publications - before)
        return emptied

    def send_last(self, record: bytes) -> None:
        """Try to send `record` ahead of the backlog, on every link that still has one."""
        with self.lock:
            self.seal()
            for endpoint, line in self.lines.items():
                if line.outbox.queued_bytes and line.outbox.node_id is not None:
                    line.outbox.greet(line.outbox.node_id, record)
                    self.to_drain.add(endpoint)
        self.drain()

    def _drain_line(self, endpoint: str, line: Line) -> bool:
        """Send up to `FRAMES_PER_TURN` frames. Return whether the link is empty or blocked."""
        for _ in range(FRAMES_PER_TURN):
            with self.lock:
                drawn = None
                if line.parked is None and (drawn := self.draw(line, self.clock())) is None:
                    return True
            if drawn is not None:
                line.parked = frame(*drawn)
                self.drained_records += len(drawn[1])
            assert line.parked is not None
            if not self.transport.try_send(endpoint, line.parked):
                line.blocked = True
                return True
            line.parked = None
        return False

    def draw(self, line: Line, now: float) -> tuple[bytes, list[bytes]] | None:
        """Return the header and the records of the next frame, if one can be sent."""
        outbox = line.outbox
        if (drawn := outbox.draw(self.config.frame_bytes, now)) is None:
            return None
        to, records, published = drawn
        header = Header(self.cluster, self.me, to, outbox.link, outbox.number(), published)
        return self.encoder.header(header), records
