"""All outboxes of a node, and how their frames get to the transport. Shared by both drivers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from crdtpubsub.config import Config
from crdtpubsub.links.batch import GATHERED_BYTES_MAX, PublishBatch
from crdtpubsub.links.budget import Budget
from crdtpubsub.links.outbox import Outbox
from crdtpubsub.links.sent import Sent
from crdtpubsub.names import NodeId
from crdtpubsub.wire.codec import CHUNK, Encoder, chunk, frame
from crdtpubsub.wire.messages import Header

__all__ = ["Sender"]

FRAMES_PER_TURN = 8

HERE_EVERY_S = 0.0003
"""Frames leave from callers' threads as often, but for two in a row: a timer that is late brings
those. What comes sooner is gathered by the I/O thread."""
HERE_LINKS_MAX = 4
"""A caller says it itself on so many links; some 15 us each."""

Batch = TypeVar("Batch", bound=PublishBatch)


class FrameSink(Protocol):
    """The part of a transport that takes frames; see `transport/base.py:Transport`."""

    def try_send(self, endpoint: str, frame: bytes) -> bool:
        """Take a frame; False: not now, and `Sender.writable` is called when there is room."""
        ...

    def send_asleep(self, endpoint: str, frame: bytes) -> bool:
        """The same from any thread, while the I/O thread sleeps."""
        ...


@dataclass(slots=True)
class _Line:
    """One link's way out."""

    outbox: Outbox
    parked: bytes | None = None  # a frame the transport did not take yet
    blocked: bool = False
    progress_at: float = 0.0  # when the peer last said what it took
    stalled: bool = False  # a publisher waited for it in vain: it holds nobody any more
    awaited: bool = False  # a publisher was told that it is above its mark; until there is room

    @property
    def idle(self) -> bool:
        """Whether what is sent now may leave at once."""
        held = self.blocked or self.stalled or self.parked is not None
        return not held and self.outbox.idle


@dataclass(slots=True)
class Sender(Generic[Batch]):
    """Every outbox of a node. Filled under the lock by anybody, drained by the I/O thread."""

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
    lagging: list[str] = field(default_factory=list)  # links that dropped gossip: tell the engine
    open: Batch | None = None  # what is gathered now: behind all that is in the outboxes
    streamed: int = 0  # publications that were gathered and are in the outboxes
    failed: list[tuple[str, Exception]] = field(
        default_factory=list
    )  # links to dial afresh, and why
    _here_at: float = float("-inf")  # when the next from a caller's thread is due, at that pace
    _lines: dict[str, _Line] = field(default_factory=dict)
    _ready: set[str] = field(default_factory=set)
    _dropped: Counter[str] = field(default_factory=Counter)  # by links that are gone

    def __post_init__(self) -> None:
        """All outboxes share one budget."""
        self.budget = Budget(self.config.outboxes_bytes_max)
        self.outbox_bytes_max = self.config.outbox_bytes_max

    # ---------------------------------------------------------------- under the lock

    def line(self, endpoint: str) -> _Line | None:
        """The line to `endpoint`, if it is dialled."""
        return self._lines.get(endpoint)

    def add(self, endpoint: str) -> None:
        """A link is dialled."""
        config = self.config
        if endpoint not in self._lines:
            outbox = Outbox(
                self.outbox_bytes_max,
                config.link_credit_bytes,
                chunk,
                self.sent,
                self.budget,
                self.terms,
                age=self.age,
            )
            self._lines[endpoint] = _Line(outbox)

    def shut(self, endpoint: str) -> None:
        """A link is dropped; what was queued is lost and counted."""
        self.seal()
        line = self._lines.pop(endpoint, None)
        self._ready.discard(endpoint)
        if line is None:
            return
        box = line.outbox
        box.clear()
        self._dropped["publications"] += box.dropped_publications
        self._dropped["gossip"] += box.dropped_gossip
        self._dropped["urgent"] += box.dropped_urgent

    def connected(self, endpoint: str, link: int) -> None:
        """A handshake."""
        self.seal()
        if (line := self._lines.get(endpoint)) is not None:
            line.outbox.connected(link)
            line.parked, line.blocked, line.stalled = None, False, False

    def bind(self, endpoint: str, node_id: NodeId) -> None:
        """That life is behind the link."""
        self.seal()
        if (line := self._lines.get(endpoint)) is not None:
            line.outbox.bind(node_id)

    def disconnected(self, endpoint: str) -> None:
        """The connection broke."""
        self.seal()
        if (line := self._lines.get(endpoint)) is not None:
            line.outbox.clear()
            line.parked, line.blocked, line.stalled = None, True, False

    def writable(self, endpoint: str) -> None:
        """The transport has room again."""
        if (line := self._lines.get(endpoint)) is not None:
            line.blocked = False
            self._ready.add(endpoint)

    def put_gossip(self, endpoint: str, record: bytes) -> bool:
        """Queue a membership change. False: there is no room, and it is repaired later."""
        self.seal()
        if (line := self._lines.get(endpoint)) is None:
            return False
        if line.outbox.put(record, publication=False):
            self._ready.add(endpoint)
            return True
        if line.outbox.lagging and endpoint not in self.lagging:
            self.lagging.append(endpoint)
        return False

    def put_confirmed(
        self, endpoint: str, record: bytes, since: float, max_age_ms: int = 0
    ) -> None:
        """Queue a record that is said again if it is lost, or finds no room."""
        self.seal()
        line = self._lines.get(endpoint)
        if line is not None and line.outbox.put_confirmed(record, since, max_age_ms):
            self._ready.add(endpoint)

    def put_urgent(self, endpoint: str, record: bytes) -> None:
        """Queue a record ahead of all others."""
        if (line := self._lines.get(endpoint)) is not None:
            line.outbox.put_urgent(record)
            self._ready.add(endpoint)

    def request_acks(self, probe: bytes) -> None:
        """Queue a probe behind the publications that a peer has not acknowledged."""
        self.seal()
        for endpoint, line in self._lines.items():
            if line.outbox.has_publications:
                line.outbox.put_behind(probe)
                self._ready.add(endpoint)

    def give_up(self, node_ids: Container[NodeId]) -> None:
        """Drop what is queued for them, or not acknowledged, and count it as lost."""
        self.seal()
        for line in self._lines.values():
            if line.outbox.node_id in node_ids:
                line.outbox.clear()

    def release(self, endpoint: str, link: int, seq: int) -> None:
        """The peer took so much: the next may go."""
        if (line := self._lines.get(endpoint)) is not None:
            line.progress_at = now = self.clock()
            line.outbox.release(link, seq, now)
            if line.outbox:
                self._ready.add(endpoint)

    def publish(self, endpoint: str, record: bytes, full: list[str], max_age_ms: int = 0) -> bool:
        """Queue a publication; note the link in `full` if it is above its high-water mark."""
        self.seal()
        line = self._lines.get(endpoint)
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
        self._ready.add(endpoint)
        return True

    def gather(self, stream: Batch, payload: bytes) -> bool:
        """Queue a publication with those of its stream. False: a link has no room, or it is long.

        So many are gathered that their record needs no chunks, and passes no mark.
        """
        if self.open is stream and stream.take(payload):
            return True
        self.seal()
        frame_bytes, high_water_bytes = self.config.frame_bytes, self.config.outbox_high_water_bytes
        room_bytes = GATHERED_BYTES_MAX
        for _, endpoint in stream.links:
            if (line := self._lines.get(endpoint)) is None:
                return False
            room_bytes = min(room_bytes, line.outbox.room_bytes(frame_bytes, high_water_bytes))
            if room_bytes <= 0:
                return False
            line.stalled = False
        stream.room_bytes = room_bytes - stream.head_bytes
        stream.closed = False
        self.open = stream
        if stream.take(payload):
            return True
        self.seal()  # another thread may have added one meanwhile
        return False

    def seal(self) -> None:
        """Encode what was gathered, for all links at once. Under the lock.

        Whatever breaks in, the next call goes on: nobody gets it twice, and none of it is lost.
        """
        if (stream := self.open) is None:
            return
        stream.closed = True  # first: who adds one now, without the lock, looks again
        now = self.clock()
        while payloads := stream.payloads:
            if not stream.record:
                stream.left = [endpoint for _, endpoint in stream.links]
                stream.begun = payloads[:CHUNK]
                stream.record = self.encoder.publications(
                    stream.scope, stream.channel, stream.begun
                )
            count = len(stream.begun)
            while stream.left:
                endpoint = stream.left[-1]
                self._lines[endpoint].outbox.add(stream.record, count, now)
                self._ready.add(endpoint)
                stream.left.pop()
            self.streamed += count  # from here to the next round no signal is looked for
            del payloads[:count]
            stream.record = b""
        self.open = None

    @property
    def gathered(self) -> int:
        """Publications that wait to be encoded."""
        return 0 if self.open is None else len(self.open.payloads)

    def room_at(self, endpoint: str) -> float | None:
        """None: the outbox of `endpoint` has room. Else when it last made progress."""
        line, high_water_bytes = self._lines.get(endpoint), self.config.outbox_high_water_bytes
        if line is None or line.outbox.queued_bytes <= line.outbox.mark_bytes(high_water_bytes):
            return None
        return line.progress_at

    def stall(self, endpoint: str) -> int:
        """A publisher waited for this link in vain: nobody waits for it until it has drained."""
        if (line := self._lines.get(endpoint)) is None:
            return 0
        line.stalled = True
        return 1

    def greet(self, endpoint: str, to: NodeId, record: bytes) -> None:
        """Queue a frame of its own."""
        if (line := self._lines.get(endpoint)) is not None:
            line.outbox.greet(to, record)
            self._ready.add(endpoint)

    def recover(self) -> None:
        """Something broke into a write: count anew, and look at every line again."""
        self.seal()
        self.budget.clear()
        for endpoint, line in self._lines.items():
            line.outbox.recount()
            self._ready.add(endpoint)

    @property
    def ready(self) -> bool:
        """Whether the I/O thread has something to drain."""
        return self.open is not None or bool(self._ready)

    @property
    def has_publications(self) -> bool:
        """Whether a publication was not acknowledged by the peer it is for."""
        boxes = [line.outbox for line in self._lines.values()]
        return self.open is not None or any(box.has_publications for box in boxes)

    def unacknowledged(self) -> Iterator[tuple[NodeId, int]]:
        """How many were not, by life; 0 where only gossip is queued."""
        gathered = set() if self.open is None else {endpoint for _, endpoint in self.open.links}
        for endpoint, line in self._lines.items():
            count = line.outbox.unacknowledged + (self.gathered if endpoint in gathered else 0)
            if line.outbox.node_id is not None and (count or line.outbox.queued_bytes):
                yield line.outbox.node_id, count

    def accounts(self) -> Iterator[tuple[tuple[NodeId, Outbox], int]]:
        """Life and outbox of each link with publications on it, and its `settled` after them."""
        self.seal()
        for line in self._lines.values():
            box = line.outbox
            if box.node_id is not None and (count := box.unacknowledged):
                yield (box.node_id, box), box.settled + count

    def queued_bytes(self) -> int:
        """What waits, in all outboxes."""
        return sum(line.outbox.queued_bytes for line in self._lines.values())

    def dropped_urgent(self) -> int:
        """Answers to probes and the like that found no room."""
        boxes = [line.outbox for line in self._lines.values()]
        return self._dropped["urgent"] + sum(box.dropped_urgent for box in boxes)

    def dropped(self) -> tuple[int, int]:
        """Publications and gossip records that links have dropped."""
        boxes = [line.outbox for line in self._lines.values()]
        return (
            self._dropped["publications"] + sum(box.dropped_publications for box in boxes),
            self._dropped["gossip"] + sum(box.dropped_gossip for box in boxes),
        )

    def _hurried(self, now: float) -> bool:
        """Whether the last two came too soon after one another (GCRA, ITU-T I.371)."""
        return self._here_at - now > HERE_EVERY_S

    def send_here(self, now: float) -> None:
        """Spare the I/O thread, which sleeps, a wake-up: send what is ready from this thread.

        It draws no frame while the caller holds the lock, so frames keep their order. A frame
        that an interrupt hits is lost, or was sent; the peer sees the gap in its numbers.
        """
        gathered = () if self.open is None else self.open.links
        if self._hurried(now) or len(self._ready) + len(gathered) > HERE_LINKS_MAX:
            return
        self._here_at = max(self._here_at, now) + HERE_EVERY_S
        self.seal()
        for endpoint in sorted(self._ready):
            line = self._lines.get(endpoint)
            if line is None or line.blocked or line.parked is not None or line.outbox.lagging:
                continue
            if (drawn := self._draw(line, now)) is not None:
                data = frame(*drawn)
                if not self.transport.send_asleep(endpoint, data):
                    line.parked = data
                    continue
            if not line.outbox:
                self._ready.discard(endpoint)

    def send_alone(self, stream: PublishBatch, payload: bytes) -> bool:
        """What `gather`, `seal` and `send_here` come to for one publication on idle links.

        False: they are not, or it is too soon; nothing was done.
        """
        now, links = self.clock(), stream.links
        if self._ready or self._hurried(now) or len(links) > HERE_LINKS_MAX:
            return False
        lines: list[tuple[str, _Line]] = []
        for _, endpoint in links:
            if (line := self._lines.get(endpoint)) is None or not line.idle:
                return False
            lines.append((endpoint, line))
        self._here_at = max(self._here_at, now) + HERE_EVERY_S
        record = self.encoder.publications(stream.scope, stream.channel, (payload,))
        for endpoint, line in lines:
            to, seq, before = line.outbox.pass_alone(len(record), now)
            header = Header(self.cluster, self.me, to, line.outbox.link, seq, before)
            data = frame(self.encoder.header(header), (record,))
            if not self.transport.send_asleep(endpoint, data):
                line.parked = data
                self._ready.add(endpoint)
        self.streamed += 1
        return True

    # ---------------------------------------------------------------- the I/O thread

    def drain(self) -> list[str]:
        """Hand over what the transport takes, a few frames a link; the links that ran empty."""
        emptied: list[str] = []
        self.drained_records, before = 0, self.sent.publications
        if self.open is not None:
            with self.lock:
                self.seal()
        for endpoint in sorted(self._ready):
            line = self._lines.get(endpoint)
            try:
                done = line is None or line.blocked or self._drain_line(endpoint, line)
            except Exception as error:  # noqa: BLE001  (the other links are well)
                assert line is not None
                line.parked, line.blocked, done = None, True, True
                self.failed.append((endpoint, error))
            if done:
                self._ready.discard(endpoint)
                with self.lock:
                    if line is not None and not line.blocked:
                        if line.outbox:  # filled between the last look and now
                            self._ready.add(endpoint)
                        else:
                            emptied.append(endpoint)
        self.drained_records = max(self.drained_records, self.sent.publications - before)
        return emptied

    def send_last(self, record: bytes) -> None:
        """Where something is still queued, `record` goes out in its place, if anything can."""
        with self.lock:
            self.seal()
            for endpoint, line in self._lines.items():
                if line.outbox.queued_bytes and line.outbox.node_id is not None:
                    line.outbox.greet(line.outbox.node_id, record)
                    self._ready.add(endpoint)
        self.drain()

    def _drain_line(self, endpoint: str, line: _Line) -> bool:
        """Whether the line is done for now: empty, or blocked."""
        for _ in range(FRAMES_PER_TURN):
            with self.lock:
                drawn = None
                if line.parked is None and (drawn := self._draw(line, self.clock())) is None:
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

    def _draw(self, line: _Line, now: float) -> tuple[bytes, list[bytes]] | None:
        """Header and records of the next frame, if one may go."""
        outbox = line.outbox
        if (drawn := outbox.draw(self.config.frame_bytes, now)) is None:
            return None
        to, records, published = drawn
        header = Header(self.cluster, self.me, to, outbox.link, outbox.number(), published)
        return self.encoder.header(header), records
