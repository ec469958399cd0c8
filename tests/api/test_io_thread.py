"""The I/O thread, one iteration at a time: races between iterations."""

from __future__ import annotations

import threading
from collections import Counter
from time import monotonic
from typing import Any, ClassVar, cast

import pytest

from crdtpubsub import Config, NodeId
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.membership.peers import PeerState
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.runtime import Mailbox, Runtime
from crdtpubsub.runtime import io_thread as loop
from crdtpubsub.runtime.io_thread import IOThread
from crdtpubsub.transport.base import Connected, FrameIn, TransportEvent, Writable
from crdtpubsub.wire import messages as msg
from crdtpubsub.wire.codec import Decoder, Encoder, cluster_tag, frame

SENDER = NodeId("0" * 32)
HER = NodeId("2" * 32)
HERS = "tcp://127.0.0.1:2"
TAG = cluster_tag("")


def test_link_that_drains_before_its_lag_is_noted_is_not_lagging() -> None:
    """The outbox fills after the I/O thread checked it, and the same iteration empties it."""
    handled: list[ev.Event] = []

    class Engine:
        me = "0" * 32

        def listed(self, _node_id: str) -> bool:
            return True

        def handle(self, event: ev.Event, _now: float) -> None:
            handled.append(event)

    class Core:
        lock = threading.Lock()
        engine = Engine()
        config = Config()
        counters: ClassVar[Counter[str]] = Counter()

        class sender:  # noqa: N801
            @staticmethod
            def line(_endpoint: str) -> None:
                return None

        class transport:  # noqa: N801
            @staticmethod
            def wake() -> None: ...

        def perform(self) -> None: ...

    loop = IOThread(cast("Any", Core()), cast("Any", None), cast("Any", None))
    loop._lagging("tcp://127.0.0.1:1")
    endpoint = "tcp://127.0.0.1:1"
    assert handled == [ev.LinkLagging(endpoint), ev.LinkDrained(endpoint)]


class Turns:
    """A node whose I/O loop the test runs step by step, with a fake network and one peer."""

    def __init__(self) -> None:
        self.happened: list[TransportEvent] = []
        self.sent: list[msg.Message] = []
        self.room = True
        self.stats: dict[str, int] = {}
        self.runtime = Runtime(
            bind="tcp://127.0.0.1:1",
            seeds=(),
            advertise=None,
            name="me",
            cluster="",
            config=Config(),
        )
        endpoint = self.runtime._addresses.open(cast("Any", self), lambda: False)
        self.loop = self.runtime._assemble(cast("Any", self), endpoint)
        self._seq = 0
        self.info = msg.NodeInfo(HER, "her", HERS, 0, (DEFAULT_SCOPE,))
        self.finish(self.said(msg.Hello(self.info, 7), to=msg.ANYBODY))
        self.finish(Connected(HERS))
        (hello,) = [m for m in self.sent if isinstance(m, msg.Hello)]
        self.finish(self.said(msg.Welcome(hello.nonce, 8, self.info, ())))
        self.finish()
        assert self.runtime.core.engine.peers()[0].linked
        her = MemberSet(HER)
        her.add_many(("room", f"client {number}") for number in range(2000))
        runs = [(first, first + 400) for first in range(1, 2001, 400)]
        self.much = [msg.Deltas(DEFAULT_SCOPE, (her.delta(HER, run),)) for run in runs]

    def said(self, *messages: msg.Message, to: NodeId | None = None) -> FrameIn:
        """Build a frame from the peer."""
        header = msg.Header(TAG, HER, to or self.runtime.id, 1, self._seq, 0)
        self._seq += 1
        encoder = Encoder()
        return FrameIn(frame(encoder.header(header), list(map(encoder.message, messages))))

    def turn(self, *happened: TransportEvent) -> None:
        """Run one loop iteration with these transport events."""
        self.happened += happened
        self.loop.turn()

    def finish(self, *happened: TransportEvent) -> None:
        """Run iterations until these events are handled: a slow one leaves work for the next."""
        self.turn(*happened)
        while self.left() or self.happened:
            self.turn()

    def left(self) -> bool:
        """Return whether the last iteration left work for the next."""
        return self.loop._leftover is not None

    def poll(self, _timeout_s: float) -> list[TransportEvent]:
        happened, self.happened = self.happened, []
        return happened

    def try_send(self, _endpoint: str, data: bytes) -> bool:
        if self.room:
            self.sent += Decoder(TAG).decode(data).messages
        return self.room

    def bind(self, endpoint: str) -> str:
        return endpoint

    def connect(self, _endpoint: str, _at: str | None) -> None: ...
    def restore(self, _endpoint: str) -> None: ...
    def take_back(self) -> None: ...
    def wake(self) -> None: ...

    def waking_here(self) -> bool:
        return False


def test_link_that_drains_while_the_node_closes_gets_the_goodbye(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It drains in the last iteration of the I/O thread."""
    here = Turns()
    here.room = False
    here.runtime.write(ev.Join(DEFAULT_SCOPE, "hall", "ann"))
    here.finish()
    here.room = True
    monkeypatch.setattr(loop, "TURN_S", 0.0)
    here.turn(here.said(*here.much), Writable(HERS))
    assert here.left()
    here.loop.leave()
    assert msg.Goodbye() in here.sent


def test_frame_is_acknowledged_when_all_of_it_is_delivered(monkeypatch: pytest.MonkeyPatch) -> None:
    """An acknowledgement after the first slice would cover messages that are not delivered yet."""
    here = Turns()
    mailbox = Mailbox(max_pending=1, overflow="drop_oldest")
    here.runtime.open_mailbox("ann", mailbox)
    here.runtime.write(ev.Join(DEFAULT_SCOPE, "hall", "ann"))
    monkeypatch.setattr(loop, "TURN_S", 0.0)
    here.turn(here.said(*here.much, msg.Publication(DEFAULT_SCOPE, "hall", b"")))
    while not len(mailbox):
        here.loop.loop_receiver._settle()  # nor does the event loop say so
        here.turn()
        assert msg.Taken(1, 2) not in here.sent
    while here.left():
        here.turn()
    assert msg.Taken(1, 2) in here.sent


def test_answer_received_during_a_stall_is_read_before_the_clock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A late answer behind many other messages must not make its sender a suspect."""
    here, clock = Turns(), [monotonic()]
    monkeypatch.setattr(loop, "monotonic", lambda: clock[0])
    while not (probes := [m for m in here.sent if isinstance(m, msg.Probe)]):
        clock[0] += 0.01
        here.turn()
    clock[0] += 1.5
    monkeypatch.setattr(loop, "TURN_S", 0.0)
    here.turn(here.said(*here.much), here.said(msg.Ack(probes[0].nonce, here.info)))
    assert here.left()
    while here.left():
        here.turn()
    assert [peer.state for peer in here.runtime.core.engine.peers()] == [PeerState.ALIVE]
    assert not any(isinstance(m, msg.Accuse) for m in here.sent)
