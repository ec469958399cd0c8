"""What a node sends before and after its goodbye."""

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import ANYBODY
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import (
    PEER,
    PEER_ENDPOINT,
    engine,
    frame_from,
    info_of,
    linked,
    publication,
    sent,
)


def test_immediate_close_sends_goodbye_to_welcomed_peers() -> None:
    """A peer lists this node at its WELCOME, and would otherwise suspect it."""
    node = engine()
    node.receive(frame_from(PEER, msg.Hello(info_of(PEER, PEER_ENDPOINT), 7), to=ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(PEER_ENDPOINT, 1), 0.1)
    node.take()
    node.say_goodbye(0.2)
    assert node.take() == [ef.Greet(PEER_ENDPOINT, PEER, msg.Goodbye())]


def test_acknowledgements_are_sent_before_the_goodbye() -> None:
    """A goodbye settles all open messages of the peer, as unknown."""
    node = engine()
    linked(node)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    node.receive(frame_from(PEER, publication(1), seq=2), 100, 0.3)
    node.take()
    node.say_goodbye(0.3)
    kinds = [type(message) for message in sent(node)]
    assert kinds.index(msg.Goodbye) > kinds.index(msg.FrameAck)


def test_peer_that_got_the_goodbye_gets_nothing_more() -> None:
    """Others still get their messages while this peer does not answer any more."""
    node = engine()
    linked(node)
    node.say_goodbye(0.2, (PEER,))
    assert msg.Goodbye() in sent(node)
    for tenths in range(3, 200):
        node.handle(ev.Tick(), tenths / 10)
    (peer,) = node.peers()
    assert peer.state is PeerState.ALIVE
    node.say_goodbye(20.0)
    assert sent(node) == []


def test_closing_node_keeps_its_alarm() -> None:
    node = engine()
    linked(node)
    node.handle(ev.Tick(), 0.2)
    node.say_goodbye(0.2, (PEER,))
    node.set_alarm(0.21)
    assert node.next_deadline() == 0.21


def test_work_of_a_closing_node_does_not_postpone_its_tick() -> None:
    node = engine()
    linked(node)
    node.handle(ev.Tick(), 0.2)
    node.say_goodbye(0.2, (PEER,))
    due_at = node.next_deadline()
    node.writer(0.24)
    assert 0.2 < node.next_deadline() == due_at
