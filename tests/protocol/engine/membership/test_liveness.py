"""Signs of life that arrive late, and the budget of the failure detector."""

from msgspec.structs import replace

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership import admission
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import ANYBODY
from tests.protocol.engine.helpers import (
    OTHER,
    PEER,
    PEER_ENDPOINT,
    engine,
    frame_from,
    info_of,
    linked,
    nonce_on,
    run,
    sent,
)
from tests.support.internals import cluster_of

OTHER_ENDPOINT = "tcp://127.0.0.1:3"
OTHER_INFO = replace(info_of(OTHER, OTHER_ENDPOINT), incarnation=5)


def with_two_peers() -> Engine:
    """Return a node with links to PEER and OTHER, whose next frames have the number 2."""
    node = engine()
    linked(node)
    node.receive(frame_from(OTHER, msg.Hello(OTHER_INFO, 7), to=ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(OTHER_ENDPOINT, 2), 0.1)
    welcome = msg.Welcome(nonce_on(node, OTHER_ENDPOINT), 8, OTHER_INFO, ())
    node.receive(frame_from(OTHER, welcome, seq=1), 100, 0.1)
    node.take()
    return node


def messages(effects: list[ef.Effect], kind: type) -> list[msg.Record]:
    sends = [effect for effect in effects if isinstance(effect, ef.Send | ef.Greet)]
    return [send.record for send in sends if isinstance(send.record, kind)]


def test_ack_from_before_the_link_broke_is_not_relayed() -> None:
    node = with_two_peers()
    node.receive(frame_from(PEER, msg.ProbeFor(7, OTHER), seq=2), 100, 0.2)
    (probe,) = sent(node)
    node.handle(ev.LinkDown(OTHER_ENDPOINT), 0.2)
    node.receive(frame_from(OTHER, msg.Ack(probe.nonce, OTHER_INFO), seq=2), 100, 0.2)
    node.handle(ev.LinkRefused(OTHER_ENDPOINT), 0.2)
    assert messages(node.take(), msg.RelayedAck) == [msg.RelayedAck(7, OTHER, None, refused=True)]


def test_node_with_a_backlog_refutes_once_a_second_before_it_reads_a_probe() -> None:
    node = with_two_peers()
    run(node, 0.1, 0.5)
    cluster = cluster_of(node)
    overdue_at = cluster.clock.stops_at
    first = cluster.me.incarnation
    refutations = []
    for seq, overdue_s in enumerate([0.5, 1.25, 2.0, 2.5], start=2):
        node.receive(frame_from(PEER, msg.Nodes(), seq=seq), 100, overdue_at + overdue_s)
        for record in messages(node.take(), msg.Nodes):
            refutations += [(overdue_s, info.incarnation) for info in record.alive]
    assert refutations == [(1.25, first + 1), (2.5, first + 2)]


def test_lost_frame_ack_is_requested_and_repeated() -> None:
    """Otherwise a full send window would stay closed until 16 KiB of probes have passed."""
    node = engine()
    linked(node)
    node.handle(ev.Tick((PEER_ENDPOINT,)), 0.1)
    assert msg.AckRequest() in sent(node)
    node.handle(ev.Tick((PEER_ENDPOINT,)), 0.2)
    assert msg.AckRequest() not in sent(node), "a peer with an unanswered probe gets no more"
    node.receive(frame_from(PEER, msg.AckRequest(), seq=2), 100, 0.2)
    assert msg.FrameAck(1, 2) in sent(node)


def test_direct_ack_corrects_a_corrupted_node_info() -> None:
    node, info = engine(), info_of(PEER, PEER_ENDPOINT)
    linked(node)
    admission.learn(
        node.cluster, node.cluster.peers[PEER], replace(info, name="pger", incarnation=1), 0.1
    )
    probe, *_ = messages(run(node, 0.1, 0.6), msg.Probe)
    node.receive(
        frame_from(PEER, msg.Ack(probe.nonce, replace(info, incarnation=1)), seq=2), 9, 0.7
    )
    assert node.cluster.peers[PEER].name == "peer"
