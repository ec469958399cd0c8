"""Links to peers and seeds: which one counts, and what is repeated on the next."""

import random

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership import admission, unverified
from crdtpubsub._protocol.engine.membership.peers import Admitted, KnownPeer
from crdtpubsub._protocol.engine.membership.redialer import SELF_DIAL_INTERVAL_S, Redialer
from crdtpubsub._protocol.engine.membership.view_exchange import ViewExchange
from crdtpubsub._protocol.engine.messaging.accounting import STRANGERS_MAX, Inbound
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import ANYBODY
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from tests.protocol.engine.crowd import at, node_id
from tests.protocol.engine.helpers import (
    ME,
    OTHER,
    OWN_ENDPOINT,
    PEER,
    PEER_ENDPOINT,
    delivered,
    engine,
    frame_from,
    info_of,
    linked,
    nonce_on,
    publication,
    run,
    sent,
)
from tests.support.internals import cluster_of


def test_second_name_of_a_seed_keeps_the_first_link_valid() -> None:
    """A peer connects twice, as 127.0.0.1 and as localhost, and closes the later link again."""
    node = engine()
    linked(node)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    node.receive(
        frame_from(PEER, msg.Hello(info_of(PEER, PEER_ENDPOINT), 9), link=2, to=ANYBODY), 100, 0.3
    )
    node.take()
    node.receive(frame_from(PEER, publication(1), seq=2), 100, 0.4)
    assert delivered(node) == [b"1"]
    assert not node.counters["late_frame"]


def test_acknowledgement_is_repeated_on_a_new_link() -> None:
    """A publisher without credit sends nothing that would trigger another one."""
    node = engine()
    linked(node)
    node.handle(ev.LinkDown(PEER_ENDPOINT), 0.2)
    node.receive(frame_from(PEER, publication(1), seq=2), 1024 * 1024, 0.3)
    node.take()
    node.handle(ev.LinkUp(PEER_ENDPOINT, 2), 0.4)
    welcome = msg.Welcome(nonce_on(node, PEER_ENDPOINT), 8, info_of(PEER, PEER_ENDPOINT), ())
    node.receive(frame_from(PEER, welcome, seq=3), 100, 0.5)
    messages = [e.record for e in node.take() if isinstance(e, ef.Send)]
    assert msg.FrameAck(1, 3) in messages or msg.FrameAck(1, 2) in messages


def test_unknown_senders_leave_no_state() -> None:
    """A frame can claim any sender."""
    node = engine()
    linked(node)
    for number in range(10, 10 + 3 * STRANGERS_MAX):
        node_id = NodeId(f"{number:032x}")
        node.receive(frame_from(node_id, msg.Goodbye() if number % 2 else publication(1)), 100, 0.2)
    node.receive(frame_from(PEER, publication(1), seq=2), 100, 0.3)
    for node_id in (PEER, OTHER):
        node.receive(
            frame_from(node_id, msg.Nodes(accused=msg.Accusation(OTHER, 0)), seq=3), 100, 0.3
        )
    node.handle(ev.Tick(), 0.9)
    assert len(cluster_of(node).inbound) <= 2 * STRANGERS_MAX
    assert cluster_of(node).inbound.ack(PEER) == msg.FrameAck(1, 3), "a peer is not evicted"


def test_seeds_are_dialled_at_once() -> None:
    """The first tick waited 100 ms, and two nodes met no sooner."""
    seed = "tcp://seed:1"
    node = Engine(
        ME, name="me", endpoint=OWN_ENDPOINT, seeds=(seed,), rng=random.Random(1), now=7.0
    )
    assert node.next_deadline() <= 7.0
    node.handle(ev.Tick(), 7.0)
    assert seed in [effect.endpoint for effect in node.take() if isinstance(effect, ef.Connect)]


def test_nodes_behind_a_load_balancer_redial_at_random() -> None:
    """Redialling in turn could lead each node to the same peer every time."""
    seed = "tcp://balancer:1"
    patient = Config(suspicion_mult=200.0, forget_after_s=4000.0)  # the peer answers no probes

    def dialled_again(number: int) -> float:
        node = Engine(
            ME,
            name="me",
            endpoint=OWN_ENDPOINT,
            seeds=(seed,),
            config=patient,
            rng=random.Random(number),
            now=0.0,
        )
        node.handle(ev.Tick(), 0.1)
        node.handle(ev.LinkUp(seed, 1), 0.1)
        welcome = msg.Welcome(nonce_on(node, seed), 8, info_of(PEER, PEER_ENDPOINT), ())
        node.receive(frame_from(PEER, welcome, seq=1), 100, 0.1)
        node.take()
        now = 0.1
        while ef.Connect(seed) not in node.take():
            now = max(now + 0.001, node.next_deadline())
            node.handle(ev.Tick(), now)
        return now

    times = [dialled_again(number) for number in range(8)]
    assert len({round(time) for time in times}) >= 4
    assert SELF_DIAL_INTERVAL_S / 2 < sum(times) / len(times) < 2 * SELF_DIAL_INTERVAL_S


def test_seed_that_claims_the_address_of_this_node_stays_a_seed() -> None:
    """Its address must not count as another name of this node."""
    seed = "tcp://seed:1"
    node = Engine(
        ME, name="me", endpoint=OWN_ENDPOINT, seeds=(seed,), rng=random.Random(1), now=0.0
    )
    node.handle(ev.Tick(), 1.0)
    node.handle(ev.LinkUp(seed, 1), 1.1)
    welcome = msg.Welcome(nonce_on(node, seed), 8, info_of(PEER, OWN_ENDPOINT), ())
    node.receive(frame_from(PEER, welcome, seq=1), 100, 1.2)
    assert node.peers() == ()
    assert node.counters["foreign_claim"] == 1
    assert ef.Disconnect(seed) not in node.take()


def hellos(node: Engine) -> int:
    """Return how many HELLOs the node has sent since the last call."""
    return sum(isinstance(e, ef.Greet) and isinstance(e.record, msg.Hello) for e in node.take())


def test_node_with_many_new_links_repeats_hellos_later() -> None:
    node = engine()
    seeds = tuple(f"tcp://127.0.0.1:{100 + number}" for number in range(40))
    node.handle(ev.SeedsChanged(seeds), 0.0)
    for number, seed in enumerate(seeds, 1):
        node.handle(ev.LinkUp(seed, number), 0.0)
    node.handle(ev.Tick(), 1.0)
    assert hellos(node) == 40
    node.handle(ev.Tick(), 1.6)
    assert hellos(node) == 40


def test_rejected_probe_requests_leave_no_debt() -> None:
    node = engine()
    linked(node)
    for seq in range(2, 2000):
        node.receive(frame_from(PEER, msg.ProbeFor(seq, OTHER), seq=seq), 100, 0.2)
    assert not cluster_of(node).check_allowance(PEER, 0.2)
    assert cluster_of(node).check_allowance(PEER, 0.3)


def test_helper_confirms_the_death_of_a_node_that_died_while_greeting_it() -> None:
    """Without that, a worker that crashes as it starts stays listed for seconds."""
    node, worker = engine(), info_of(OTHER, "tcp://10.0.0.9:7400")
    linked(node)
    node.receive(frame_from(OTHER, msg.Hello(worker, 9), to=ANYBODY), 100, 0.2)
    node.handle(ev.LinkRefused(worker.endpoint), 0.2)
    node.receive(frame_from(PEER, msg.Nodes((worker,)), msg.ProbeFor(7, OTHER), seq=2), 100, 0.2)
    assert msg.RelayedAck(7, OTHER, None, refused=True) in sent(node)


def test_a_refusal_does_not_count_against_the_next_process_at_that_endpoint() -> None:
    node, successor = engine(), info_of(OTHER, "tcp://10.0.0.9:7400")
    linked(node)
    node.handle(ev.SeedsChanged((PEER_ENDPOINT, successor.endpoint)), 0.2)
    node.handle(ev.LinkRefused(successor.endpoint), 0.2)
    node.receive(frame_from(OTHER, msg.Hello(successor, 9), to=ANYBODY), 100, 0.3)
    node.receive(frame_from(PEER, msg.Nodes((successor,)), msg.ProbeFor(7, OTHER), seq=2), 100, 0.3)
    assert msg.RelayedAck(7, OTHER, None, refused=True) not in sent(node)


def test_a_node_known_only_by_its_id_is_dialled_once_its_endpoint_is_known() -> None:
    node, worker = engine(), info_of(OTHER, "tcp://10.0.0.9:7400")
    linked(node)
    unverified.learn_indirectly(cluster_of(node), None, OTHER, PEER, 0.2)
    node.receive(frame_from(PEER, msg.Nodes((worker,)), seq=2), 100, 0.2)
    assert ef.Connect(worker.endpoint) in node.take()


def test_a_scope_opened_during_the_handshake_is_announced_when_it_ends() -> None:
    """Otherwise `join(wait="all")` of the peer skips this node until a probe tells it."""
    node, peer = engine(), info_of(PEER, PEER_ENDPOINT)
    node.receive(frame_from(PEER, msg.Hello(peer, 9), to=ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(PEER_ENDPOINT, 1), 0.1)
    nonce = nonce_on(node, PEER_ENDPOINT)
    node.writer(0.1).open_scope("chat")
    node.receive(frame_from(PEER, msg.Welcome(nonce, 9, peer, ()), seq=1), 100, 0.1)
    assert "chat" in node.info.scopes
    assert ef.Send((PEER_ENDPOINT,), msg.Nodes((node.info,))) in node.take()


def test_last_ack_of_a_killed_worker_does_not_undo_its_refusal() -> None:
    """A refusal is reported once, and may overtake frames: they come on another connection."""
    node = engine()
    linked(node)
    node.handle(ev.Tick(), 0.6)
    (probe,) = [message for message in sent(node) if isinstance(message, msg.Probe)]
    admission.verified(
        cluster_of(node), info_of(OTHER, "tcp://127.0.0.1:3"), 0.6
    )  # a helper to wait for
    node.handle(ev.LinkDown(PEER_ENDPOINT), 0.6)
    node.handle(ev.LinkRefused(PEER_ENDPOINT), 0.6)
    node.receive(
        frame_from(PEER, msg.Ack(probe.nonce, info_of(PEER, PEER_ENDPOINT)), seq=2), 100, 0.6
    )
    node.receive(frame_from(OTHER, msg.RelayedAck(1, PEER, None, refused=True)), 100, 0.6)
    assert not node.is_visible(PEER)


def test_last_frame_of_a_killed_worker_does_not_keep_it_listed() -> None:
    node = engine()
    linked(node)
    admission.verified(
        cluster_of(node), info_of(OTHER, "tcp://127.0.0.1:3"), 0.2
    )  # a helper, never linked
    node.handle(ev.LinkDown(PEER_ENDPOINT), 0.2)
    node.receive(frame_from(PEER, publication(1), seq=2), 100, 0.2)
    node.handle(ev.LinkRefused(PEER_ENDPOINT), 0.2)
    for seq in range(30):  # the helper lives, and confirms nothing
        node.receive(frame_from(OTHER, msg.Nodes(), seq=seq), 100, 0.2 + seq / 2)
        run(node, 0.2 + seq / 2, 0.5)
    assert (node.is_visible(PEER), node.is_visible(OTHER)) == (False, True)


def test_first_frame_on_a_new_link_ends_the_old_link() -> None:
    inbound = Inbound()
    assert inbound.record_frame(PEER, 1, 0, 0) == (False, False)
    assert not inbound.greeted(PEER, 2, 0)
    assert not inbound.greeted(PEER, 2, 1)
    assert inbound.record_frame(PEER, 1, 1, 0) == (False, False)
    assert inbound.record_frame(PEER, 2, 2, 0) == (False, False)
    assert inbound.record_frame(PEER, 1, 2, 0) == (True, False)
    assert inbound.greeted(PEER, 2, 4), "number 3 was lost"
    assert inbound.record_frame(PEER, 3, 1, 0) == (False, True), "its number 0 was lost"


def test_welcome_after_a_broken_link_creates_no_link() -> None:
    node = engine()
    info = info_of(PEER, PEER_ENDPOINT)
    node.receive(frame_from(PEER, msg.Hello(info, 7), to=ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(PEER_ENDPOINT, 1), 0.1)
    nonce = nonce_on(node, PEER_ENDPOINT)
    node.handle(ev.LinkDown(PEER_ENDPOINT), 0.2)
    node.receive(frame_from(PEER, msg.Welcome(nonce, 8, info, ()), seq=1), 100, 0.3)
    assert not any(peer.linked for peer in node.peers())


def test_wrong_address_of_a_node_is_dropped_when_it_is_verified() -> None:
    node = engine()
    linked(node)
    node.receive(
        frame_from(PEER, msg.Nodes((info_of(OTHER, "tcp://127.0.0.1:99"),)), seq=2), 100, 0.2
    )
    node.take()
    info = info_of(OTHER, "tcp://127.0.0.1:3")
    node.receive(frame_from(OTHER, msg.Hello(info, 7), to=ANYBODY), 100, 0.3)
    node.handle(ev.LinkUp(info.endpoint, 2), 0.3)
    node.receive(
        frame_from(OTHER, msg.Welcome(nonce_on(node, info.endpoint), 8, info, ()), seq=1), 100, 0.4
    )
    assert ef.Disconnect("tcp://127.0.0.1:99") in node.take()


def test_silent_new_node_gets_a_second_for_each_peer_before_a_redial() -> None:
    cluster = engine().cluster
    for number in range(20):
        peer = node_id(number)
        cluster.peers[peer] = KnownPeer(peer, info_of(peer, at(number)), Admitted(1))
    link = cluster.links.connect(PEER_ENDPOINT)
    link.on_connected(1, nonce=9, now=0, monotonic=0)
    link.welcomes.reserve(0, repeated=False)  # even a starved node sends its first HELLO
    redialer, times = Redialer(cluster, ViewExchange(cluster), lambda _: None, 0), []
    for now in range(25):
        cluster.out.clear()
        redialer.tick(now)
        times += [now for effect in cluster.out if isinstance(effect, ef.Redial)]
    assert times == [20]
