"""A `Sender` without an engine, and receivers whose frames and acknowledgements a test passes."""

from collections import Counter, deque
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, Final, NoReturn

from crdtpubsub._protocol.delivery.buffers.batch import entries_of
from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry
from crdtpubsub._protocol.delivery.buffers.queues import ABSENT_WAIT_S
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.engine.membership.peers import RelayedAcks
from crdtpubsub._protocol.engine.membership.round_trips import RoundTrips
from crdtpubsub._protocol.engine.messaging.accounting import Inbound
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.assembly import Assemblies
from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId
from tests.protocol.delivery.helpers import unreported_outbound
from tests.protocol.engine.helpers import ME

MIB: Final = 1024 * 1024
CLUSTER: Final = bytes(8)
GAP: Final = -1
"""Stands for a gap among the numbers that a peer received."""


class Publisher:
    """A sender without an engine, and its transport."""

    def __init__(self, config: Config) -> None:
        self.now = 0.0
        self.peers: dict[str, Peer] = {}
        self.engine: Any = SimpleNamespace(
            config=config,
            me=ME,
            counters=Counter(),
            queries=SimpleNamespace(),
            is_visible=lambda node_id: self.peers[node_id].visible,
            cluster=SimpleNamespace(peers={}, round_trips=RoundTrips(), clock=self),
            set_alarm=lambda _at: None,
        )
        self.sender = Sender(
            self.engine, nullcontext(), CLUSTER, lambda: self.now, unreported_outbound()
        )
        self.count = 0
        self.blockers: list[str] = []  # the queues that `publish` was to wait for

    def add_peer(self) -> Peer:
        peer = Peer(self, NodeId(f"{len(self.peers) + 2:032x}"))
        self.peers[peer.id] = self.peers[peer.endpoint] = peer
        self.engine.cluster.peers[peer.id] = peer
        self.sender.add_link(peer.endpoint)
        peer.link()
        return peer

    def next_entry(self, *, size: int, count: int, max_age_ms: int) -> tuple[range, QueueEntry]:
        """Return the next `count` numbers, and one record that holds them."""
        numbers = range(self.count, self.count + count)
        self.count += count
        envelope = envelope_of(msg.MESSAGE, "s", "c", max_age_ms=max_age_ms)
        rows: list[msg.Row] = [(envelope, (b"%d" % x).ljust(size), {}, 0, 0) for x in numbers]
        (entry,) = entries_of(rows, self.now)
        return numbers, entry

    def publish(self, *to: Peer, size: int = 0, count: int = 1, max_age_ms: int = 0) -> range:
        """Publish the next `count` numbers in one record, and return them."""
        sender = self.sender
        numbers, entry = self.next_entry(size=size, count=count, max_age_ms=max_age_ms)
        for peer in to:
            if not sender.backpressure.publish(peer.id, entry, self.blockers):
                peer.refused += numbers
                sender.flag_gap(peer.id)
        return numbers

    def drain(self) -> None:
        while self.sender.to_drain:
            self.sender.drain(self, self._fail)

    def try_send(self, endpoint: str, frame: bytes) -> bool:
        self.peers[endpoint].frames.append(Decoder(CLUSTER).decode(frame))
        return True

    def send_asleep(self, endpoint: str, frame: bytes) -> bool:
        return self.try_send(endpoint, frame)

    @staticmethod
    def _fail(_endpoint: str, error: Exception) -> NoReturn:
        raise error

    @property
    def memory_bytes(self) -> int:
        return self.sender.counters()["outboxes_bytes"]


class Peer:
    """A receiver, and the frames and acknowledgements on their way."""

    # What the sender reads of a `KnownPeer`, besides `up`, `linked` and `down_since`.
    ended = False
    relayed = RelayedAcks()

    def __init__(self, publisher: Publisher, node_id: NodeId) -> None:
        self.publisher, self.sender = publisher, publisher.sender
        self.id, self.endpoint = node_id, f"tcp://{node_id}"
        self.visible, self.linked, self.links = True, False, 0
        self.frames: deque[msg.Frame] = deque()
        self.stray: list[msg.Frame] = []  # of broken links
        self.acks: deque[msg.FrameAck] = deque()
        self.inbound = Inbound()
        self.assemblies = Assemblies(
            node_id, Decoder(CLUSTER), 64 * MIB, is_admitted=lambda _: True, count=lambda *_: None
        )
        self.got: list[int] = []
        self.refused: list[int] = []
        self.lost = 0
        self.down_since = 0.0

    @property
    def up(self) -> bool:
        return self.visible

    def link(self) -> None:
        if not self.linked:
            self.linked = self.visible = True
            self.links += 1
            self.sender.connected(self.endpoint, self.links)
            self.sender.bind(self.endpoint, self.id)
            self.sender.resume(self.id)

    def unlink(self, *, visible: bool = False, down_s: float = ABSENT_WAIT_S) -> None:
        """Unless the peer stays `visible`, it has been down for `down_s` already."""
        self.linked, self.visible = False, visible
        self.down_since = self.publisher.now - down_s
        self.sender.disconnected(self.endpoint)
        self.sender.hold(self.id)
        self.stray += self.frames
        self.frames.clear()

    def receive(self, frame: msg.Frame) -> None:
        """Account for a frame as `Engine.receive` does."""
        header, inbound = frame.header, self.inbound
        whole = self.assemblies.take(frame)
        if whole is None or inbound.record_frame(ME, header.link, header.seq, 0)[0]:
            return
        lost, flagged = inbound.begin(header)
        self.lost += lost
        if lost or flagged:
            self.got.append(GAP)
        for message in inbound.take(ME, whole.records)[0]:
            if isinstance(message, msg.Batch):
                self.got += map(int, message.payloads)
        ack = inbound.ack(ME)
        assert ack is not None
        self.acks.append(ack)

    def acknowledge(self) -> None:
        ack = self.acks.popleft()
        first = ack.resend_from
        self.sender.on_acknowledged(self.endpoint, ack.link, ack.seq, first)

    def exchange(self) -> None:
        """Pass frames and acknowledgements until none is left."""
        self.publisher.drain()
        while self.frames or self.acks:
            while self.frames:
                self.receive(self.frames.popleft())
            while self.acks:
                self.acknowledge()
            self.publisher.drain()

    def probe(self) -> None:
        """Send a probe, which reveals the loss of the last frames."""
        self.sender.put_urgent(self.endpoint, encode_record(msg.AckRequest()))
        self.exchange()

    def settle(self) -> None:
        self.link()
        for _ in range(3):
            self.probe()
        assert not self.sender.links[self.endpoint].outbox.has_messages
