"""Signs of life that arrive late, and the budget of the failure detector."""

from msgspec.structs import replace

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership import admission, unverified
from crdtpubsub._protocol.engine.membership.liveness import EXTRA_PROBES
from crdtpubsub._protocol.engine.membership.peers import PeerEvent
from crdtpubsub._protocol.engine.membership.relays import LATE_PEER_HELPERS, Relays
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import ANYBODY
from crdtpubsub.names import NodeId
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


def test_helper_gets_the_endpoint_of_a_killed_peer_without_its_incarnation() -> None:
    """A helper that knows a lower incarnation would take the higher one as a sign of life."""
    node = with_two_peers()
    node.handle(ev.LinkDown(OTHER_ENDPOINT), 0.2)
    node.handle(ev.LinkRefused(OTHER_ENDPOINT), 0.2)
    facts = messages(run(node, 0.2, 0.01), msg.Nodes)
    assert [info for news in facts for info in news.alive] == [replace(OTHER_INFO, incarnation=0)]


def test_suspects_do_not_starve_the_probes_of_unverified_peers() -> None:
    node = engine()
    linked(node)
    cluster = cluster_of(node)
    for number in range(10, 10 + 5 * EXTRA_PROBES):
        suspect = info_of(NodeId(f"{number:032x}"), f"tcp://127.0.0.1:{number}")
        admission.verified(cluster, suspect, 0.1, relayed_by=PEER)
        cluster.transition(cluster.peers[suspect.node], PeerEvent.PROBE_FAILED, 0.1)
    run(node, 0.1, 0.6)
    unverified.learn_indirectly(cluster, None, OTHER, PEER, 0.7)
    assert OTHER in [request.target for request in messages(run(node, 0.7, 1.0), msg.ProbeFor)]


def test_helper_in_a_large_cluster_rarely_repeats_an_unanswered_probe() -> None:
    node = with_two_peers()
    cluster = cluster_of(node)
    for number in range(10, 10 + 10 * LATE_PEER_HELPERS):
        info = info_of(NodeId(f"{number:032x}"), f"tcp://127.0.0.1:{number}")
        admission.verified(cluster, info, 0.1, relayed_by=PEER)
    relays = Relays(cluster)
    relays.on_probe_for(msg.ProbeFor(7, OTHER), PEER, 0.2)
    assert len(messages(node.take(), msg.Probe)) == 1
    for number in range(1, 51):  # each request arrives after the longest backoff
        relays.on_probe_for(msg.ProbeFor(7, OTHER), PEER, 5.0 * number)
    assert 1 <= len(messages(node.take(), msg.Probe)) <= 12, "about one in ten"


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


def test_hello_backoff_starts_anew_when_a_peer_goes_down() -> None:
    node = engine()
    linked(node)
    cluster = cluster_of(node)
    for port in range(100, 200):  # only a node with many links backs off
        cluster.links.connect(f"tcp://127.0.0.1:{port}")
    cluster.links[PEER_ENDPOINT].greeted_since = -100.0
    cluster.transition(cluster.peers[PEER], PeerEvent.REFUSED_TWICE, 0.1)
    assert len(messages(run(node, 0.1, 4.0), msg.Hello)) >= 2


def test_newcomer_is_told_of_a_peer_that_no_welcome_named() -> None:
    """A repeated WELCOME names no peers."""
    node, newcomer = engine(), info_of(OTHER, OTHER_ENDPOINT)
    node.receive(frame_from(OTHER, msg.Hello(newcomer, 7), to=ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(OTHER_ENDPOINT, 2), 0.1)
    nonce = nonce_on(node, OTHER_ENDPOINT)
    linked(node)
    node.receive(frame_from(OTHER, msg.Hello(newcomer, 7), to=ANYBODY, seq=1), 100, 0.2)
    node.receive(frame_from(OTHER, msg.Welcome(nonce, 7, newcomer, ()), seq=2), 100, 0.2)
    introduction = msg.Nodes((info_of(PEER, PEER_ENDPOINT),))
    assert ef.Send((OTHER_ENDPOINT,), introduction, urgent=True) in node.take()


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
