"""The I/O thread, one iteration at a time: races between iterations."""

from functools import partial
from time import monotonic, sleep
from unittest.mock import patch

import pytest

from crdtpubsub import NodeId
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._protocol.engine.messaging.accounting import numbered
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub._protocol.wire.encode import encode_record, frame
from crdtpubsub._protocol.wire.header import cluster_tag
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox
from crdtpubsub._runtime.io import thread as loop
from crdtpubsub._transport.base import BrokerState, Connected, Disconnected, FrameIn, Writable
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import batch
from tests.support.coroutines import async_test
from tests.support.frames import header_bytes
from tests.support.internals import core_of
from tests.support.nodes import nodes, until
from tests.support.staged_nodes import open_without_thread, send_from_event_loop

PEER = NodeId("2" * 32)
PEER_ENDPOINT = "tcp://127.0.0.1:2"
TAG = cluster_tag("")


class SteppedNode:
    """A node whose I/O loop the test runs step by step, with a fake network and one peer."""

    def __init__(self):
        self.happened = []
        self.sent = []
        self.room = True
        self.stats = {"bytes_in": 0}
        with patch("crdtpubsub._runtime.io.addresses.ZmqTransport", return_value=self):
            self.runtime, self.loop = open_without_thread("tcp://127.0.0.1:1", cluster="")
        self._seq = self._published = 0
        self.info = msg.NodeInfo(PEER, "her", PEER_ENDPOINT, 0, (DEFAULT_SCOPE,))
        self.finish(self.frame_of(msg.Hello(self.info, 7), to=msg.ANYBODY))
        self.finish(Connected(PEER_ENDPOINT))
        (hello,) = [m for m in self.sent if isinstance(m, msg.Hello)]
        self.finish(self.frame_of(msg.Welcome(hello.nonce, 8, self.info, ())))
        self.finish()
        assert self.runtime.core.engine.peers()[0].linked
        members = MemberSet(PEER)
        members.add_many(("room", f"client {number}") for number in range(2000))
        runs = [(first, first + 400) for first in range(1, 2001, 400)]
        self.large_deltas = [msg.Deltas(DEFAULT_SCOPE, (members.delta(PEER, run),)) for run in runs]

    def frame_of(self, *messages, to=None):
        """Build a frame from the peer."""
        published = 0 if to == msg.ANYBODY else self._published
        header = msg.Header(TAG, PEER, to or self.runtime.status.id, 1, self._seq, published)
        self._seq += 1
        self._published += sum(map(numbered, messages))
        return FrameIn(frame(header_bytes(header), list(map(encode_record, messages))))

    def join(self, channel):
        """Open a client in `channel`, and return its mailbox."""
        mailbox = Mailbox(DEFAULT_SCOPE, "ann", options=ClientOptions(max_pending=1))
        self.runtime.clients.open(mailbox)
        self.runtime.memberships.join(channel, mailbox)
        return mailbox

    def turn(self, *happened):
        """Run one loop iteration with these transport events."""
        self.happened += happened
        self.loop.turn()

    def finish(self, *happened):
        """Run iterations until these events are handled: a slow one leaves work for the next."""
        self.turn(*happened)
        while self.left() or self.happened:
            self.turn()

    def left(self):
        """Return whether the last iteration left work for the next."""
        return self.runtime.core.wakeups.mid_frame

    def poll(self, _timeout_s):
        happened, self.happened = self.happened, []
        return happened

    def try_send(self, _endpoint, data):
        if self.room:
            self.sent += Decoder(TAG).decode(data).records
        return self.room

    def bind(self, endpoint):
        return endpoint

    def connect(self, _endpoint, _at, *, is_seed): ...
    def restore(self, _endpoint): ...
    def take_back(self): ...
    def wake(self): ...

    def check_hosts(self, endpoints):
        assert not endpoints

    def listening(self):
        return []

    def take_accepted(self):
        return []

    def waking_here(self):
        return False

    slept_s = 0.0


def test_frame_is_acknowledged_when_all_of_it_is_delivered(monkeypatch):
    """An acknowledgement after the first slice would cover messages that are not delivered yet."""
    here = SteppedNode()
    mailbox = here.join("hall")
    monkeypatch.setattr(loop, "TURN_S", 0.0)
    here.turn(here.frame_of(*here.large_deltas, batch(b"", channel="hall")))
    while not len(mailbox):
        send_from_event_loop(here.runtime)  # nor does the event loop say so
        here.turn()
        assert msg.FrameAck(1, 2) not in here.sent
    while here.left():
        here.turn()
    assert msg.FrameAck(1, 2) in here.sent


def test_answer_received_during_a_stall_is_read_before_the_clock(monkeypatch):
    """A late answer behind many other messages must not make its sender a suspect."""
    here, clock = SteppedNode(), [monotonic()]
    monkeypatch.setattr(loop, "monotonic", lambda: clock[0])
    while not (probes := [m for m in here.sent if isinstance(m, msg.Probe)]):
        clock[0] += 0.01
        here.turn()
    clock[0] += 1.5
    monkeypatch.setattr(loop, "TURN_S", 0.0)
    here.turn(here.frame_of(*here.large_deltas), here.frame_of(msg.Ack(probes[0].nonce, here.info)))
    assert here.left()
    while here.left():
        here.turn()
    assert [peer.state for peer in here.runtime.core.engine.peers()] == [PeerState.ALIVE]
    assert not any(isinstance(m, msg.Nodes) and m.accused for m in here.sent)


@pytest.mark.parametrize("kind", ["confirm", "wait_s", "request"])
def test_timeout_of_a_caller_does_not_wait_for_a_long_backlog(kind, monkeypatch):
    here, clock = SteppedNode(), [monotonic()]
    core, message = here.runtime.core, Outgoing(DEFAULT_SCOPE, "room", b"")
    here.finish(here.frame_of(here.large_deltas[0], msg.Summary(DEFAULT_SCOPE, (1, 401), b"")))
    monkeypatch.setattr(loop, "monotonic", lambda: clock[0])
    monkeypatch.setattr(core.sender, "clock", lambda: clock[0])
    monkeypatch.setattr(loop, "TURN_S", 0.0)
    monkeypatch.setattr(loop, "BUSY_OVERRUN_S", 0.0)  # the jump of the clock looks like a long turn
    clock[0] = monotonic()
    if kind == "request":
        here.runtime.requests.ask(waiter := PendingRequest(), message, (), 0.05)
    else:
        timeouts_s = (0.05, None) if kind == "confirm" else (60.0, 0.05)
        waiter = here.runtime.publisher.confirm(message, *timeouts_s)
    clock[0] += 1.0
    here.turn(*[here.frame_of(batch(b"")) for _ in range(10)])
    assert not waiter.ready, "its answer may be among the next frames"
    clock[0] += 2 * loop.BACKLOG_S
    here.turn()
    assert (waiter.ready, here.left()) == (True, True)


@pytest.mark.parametrize("turn_s", [0.0, 1.0])
def test_busy_node_reads_all_messages_in_one_iteration_but_slices_a_transfer(turn_s, monkeypatch):
    here, now = SteppedNode(), monotonic()
    monkeypatch.setattr(loop, "monotonic", lambda: now)
    monkeypatch.setattr(loop, "TURN_S", 0.0)
    monkeypatch.setattr(loop, "OVERRUN_S", 0.0)
    here.runtime.core.sender.turn_s = turn_s
    here.turn(*[here.frame_of(batch(b"")) for _ in range(10)])
    assert here.left() == (not turn_s)
    here.finish()
    here.runtime.core.sender.turn_s = turn_s
    here.turn(here.frame_of(*here.large_deltas))
    assert here.left()


@pytest.mark.parametrize("breaks_at", range(4))
def test_frames_overtake_a_broken_link_but_not_the_reconnect_to_the_broker(breaks_at):
    """That return queues a gap, which must precede the messages that were held meanwhile."""
    here, handled = SteppedNode(), []
    core = here.runtime.core
    core.engine.accept_in_order = lambda *_: handled.append("frame") or True
    core.sender.disconnected = lambda _: handled.append("broken")
    core.reporter.report_broker = lambda *_: handled.append("back")
    before, after = (here.frame_of(batch(b"")) for _ in range(2))
    happened = [before, BrokerState(connected=True), after]
    happened.insert(breaks_at, Disconnected(PEER_ENDPOINT))
    here.finish(*happened)
    if breaks_at <= 1:
        assert handled == ["frame", "broken", "back", "frame"]
    else:
        assert handled == ["frame", "back", "frame", "broken"]


@pytest.mark.net
@async_test
async def test_turn_counts_the_work_of_the_thread_but_not_its_sleep():
    async with nodes(1) as (node,):
        core, turns_s = core_of(node), []
        poll = core.transport.poll
        core.transport.poll = lambda *x: turns_s.append(core.sender.turn_s) or poll(*x)
        core.wakeups.call_soon("notes", partial(sleep, 0.2), wake=True)
        await until(lambda: turns_s and max(turns_s) >= 0.1 and turns_s[-1] < 0.05)


def test_link_that_drains_while_the_node_closes_gets_the_goodbye(monkeypatch):
    """It drains in the last iteration of the I/O thread."""
    here = SteppedNode()
    here.room = False
    here.join("hall")
    here.finish()
    here.room = True
    monkeypatch.setattr(loop, "TURN_S", 0.0)
    here.turn(here.frame_of(*here.large_deltas), Writable(PEER_ENDPOINT))
    assert here.left()
    here.loop.shut_down()
    assert msg.Goodbye() in here.sent
