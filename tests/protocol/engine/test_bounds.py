"""Limits on the state that a hostile or busy cluster can grow.

docs/dev/invariants.md lists all internal limits.
"""

from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership.dial_progress import DialProgress
from crdtpubsub._protocol.engine.membership.handshake import OWN_ADDRESSES_MAX
from crdtpubsub._protocol.engine.membership.hidden_strangers import (
    HIDDEN_STRANGERS_MAX,
    HiddenStrangers,
)
from crdtpubsub._protocol.engine.membership.links import OWED_WELCOMES_MAX, Link
from crdtpubsub._protocol.engine.membership.peers import RECHECK_S, Admitted, KnownPeer, PeerEvent
from crdtpubsub._protocol.engine.membership.round_trips import (
    RECONNECT_MAX_S,
    ROUND_TRIP_MAX_S,
    RoundTrips,
)
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub._protocol.wire.limits import FRAME_BYTES_MAX
from crdtpubsub._protocol.wire.messages import ANYBODY, NodeInfo
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.crowd import ME, at, engine, frame_from, info_of, meet, node_id
from tests.protocol.engine.helpers import run
from tests.support.internals import cluster_of


def test_nodes_of_one_host_are_limited_to_peers_max() -> None:
    node = engine(Config(peers_max=10))
    for number in range(500):
        meet(node, number, now=0.1)
    assert len(node.peers()) == 10
    assert node.counters["peers_full"] == 490
    assert len(cluster_of(node).links) <= 10


def test_new_node_replaces_the_longest_dead_one_at_the_limit() -> None:
    node = engine(Config(peers_max=3, forget_after_s=1200.0))
    assert all(meet(node, number, now=0.1) for number in range(3))
    for number, when in ((1, 1.0), (0, 2.0)):
        node.handle(ev.LinkDown(at(number)), when)
        node.handle(ev.LinkRefused(at(number)), when)
    run(node, 2.0, 40.0)  # suspicions run out
    held = {peer.node: peer.state for peer in node.peers()}
    assert held[node_id(0)] == held[node_id(1)] == "down"
    assert meet(node, 7, now=43.0)
    assert node_id(1) not in [peer.node for peer in node.peers()]
    assert node.counters["peers_replaced"] == 1


def down(node: Engine, number: int, now: float) -> None:
    """Simulate a crash of node `number`, whose host then refuses connections."""
    node.handle(ev.LinkDown(at(number)), now)
    node.handle(ev.LinkRefused(at(number)), now)
    while {peer.node: peer.state for peer in node.peers()}[node_id(number)] != "down":
        now = max(now + 0.001, node.next_deadline())
        node.handle(ev.Tick(), now)


def test_link_without_free_files_replaces_that_of_a_dead_peer() -> None:
    node = engine()
    assert all(meet(node, number, now=0.1) for number in range(3))
    down(node, 1, 1.0)
    down(node, 0, 20.0)
    run(node, 30.0, 10.0)
    node.receive(frame_from(node_id(7), msg.Hello(info_of(7), 7), to=ANYBODY), 100, 40.0)
    assert ef.Connect(at(7)) in node.take()
    assert node.free_files_for(at(7), 40.0)
    assert ef.Disconnect(at(1)) in node.take()  # down the longest
    assert node.next_deadline() < 40.1
    node.handle(ev.Tick(), 40.1)
    assert ef.Redial(at(7)) in node.take()


def test_link_without_free_files_waits_for_the_next_dead_peer() -> None:
    node = engine()
    assert meet(node, 1, now=0.1)
    node.receive(frame_from(node_id(7), msg.Hello(info_of(7), 7), to=ANYBODY), 100, 0.2)
    assert not node.free_files_for(at(7), 0.2)
    node.take()
    down(node, 1, 0.3)
    assert ef.Disconnect(at(1)) in node.take()
    node.handle(ev.Tick(), 0.4)
    assert ef.Redial(at(7)) in node.take()


def test_addresses_that_lead_elsewhere_are_not_collected() -> None:
    """Each HELLO comes from a new address and is answered by another node."""
    node = engine()
    for number in range(300):
        meet(node, number, now=0.1, info=info_of(7, endpoint="tcp://127.0.0.1:9"))
    cluster = cluster_of(node)
    assert len(cluster.links.aliases) == 0
    assert len(cluster.links) <= 2


def test_own_addresses_are_limited() -> None:
    """A peer that knows the nonce of a link can send in the name of this node."""
    node = engine()
    for number in range(OWN_ADDRESSES_MAX + 100):
        node.receive(
            frame_from(node_id(number), msg.Hello(info_of(number), 7), to=ANYBODY), 100, 0.1
        )
        node.handle(ev.LinkUp(at(number), number + 1), 0.1)
        nonce = cluster_of(node).links[at(number)].nonce
        mine = NodeInfo(ME, "me", at(number), 0, (DEFAULT_SCOPE,))
        node.receive(frame_from(ME, msg.Hello(mine, nonce), to=ANYBODY), 100, 0.1)
        node.take()
    cluster = cluster_of(node)
    assert len(cluster.links.own_addresses) == OWN_ADDRESSES_MAX
    assert len(cluster.links) == 0


def test_goodbyes_of_many_nodes_are_bounded() -> None:
    node = engine()
    for number in range(9000):
        node.receive(frame_from(node_id(number), msg.Goodbye()), 100, 0.1)
    assert len(cluster_of(node).former.left) <= 4096


def test_welcome_fits_into_a_frame_for_any_known_nodes() -> None:
    """500 nodes with 64 scopes of 255 bytes each would be 8 MB."""
    node = engine()
    for number in range(60):
        assert meet(node, number, 0.1, info_of(number, scopes=64))
    node.receive(frame_from(node_id(99), msg.Hello(info_of(99), 7), to=ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(at(99), 99), 0.1)
    welcomes = [
        effect.record
        for effect in node.take()
        if isinstance(effect, ef.Greet) and isinstance(effect.record, msg.Welcome)
    ]
    (welcome,) = welcomes
    assert 0 < len(welcome.known) < 60
    assert len(encode_record(welcome)) < FRAME_BYTES_MAX


def test_owner_at_the_member_limit_gets_no_more() -> None:
    node = engine(Config(owner_members_max=100))
    assert meet(node, 1, now=0.1)
    remote = MemberSet(node_id(1))
    joins = [remote.join(f"room-{n % 7}", f"c{n}") for n in range(150)]
    for seq, (_, seqs) in enumerate(joins, start=2):
        deltas = msg.Deltas(DEFAULT_SCOPE, (remote.delta(node_id(1), seqs),))
        node.receive(frame_from(node_id(1), deltas, seq=seq), 100, 0.2)
    mine = node.member_set(DEFAULT_SCOPE)
    assert mine.size(node_id(1)) == 100
    assert node.counters["owner_full"] == 50

    # A removal frees capacity, and the rejected members are pulled again.
    _, gone = remote.remove(node_id(1), (1, 41))
    node.receive(
        frame_from(
            node_id(1), msg.Deltas(DEFAULT_SCOPE, (remote.delta(node_id(1), gone),)), seq=152
        ),
        100,
        0.3,
    )
    assert mine.size(node_id(1)) == 60
    rest = remote.delta(node_id(1), (101, 131))
    node.receive(frame_from(node_id(1), msg.Deltas(DEFAULT_SCOPE, (rest,)), seq=153), 100, 0.3)
    assert mine.size(node_id(1)) == 90


def test_hidden_strangers_are_bounded() -> None:
    strangers = HiddenStrangers(Config())
    for number in range(HIDDEN_STRANGERS_MAX + 2):
        strangers.add(info_of(number), 0)
    assert len(strangers.infos()) == HIDDEN_STRANGERS_MAX


def test_owed_welcomes_are_bounded_and_echo_the_latest_nonce() -> None:
    link = Link(at(1), serial=1, progress=DialProgress(0.0))
    for number in range(OWED_WELCOMES_MAX + 1):
        link.welcomes.owe(node_id(number), 1)
    link.welcomes.owe(node_id(0), 2)
    owed = link.welcomes.take_owed()
    assert (len(owed), owed[0]) == (OWED_WELCOMES_MAX, (node_id(0), 2))
    assert link.welcomes.take_owed() == []


def test_rechecks_of_a_hidden_peer_are_limited_for_each_reporter() -> None:
    peer = KnownPeer(node_id(0), info_of(0), Admitted(1))
    assert not peer.reserve_recheck(node_id(1), 5)
    assert peer.apply(PeerEvent.CUT_OFF)
    peer.on_state_changed(PeerEvent.CUT_OFF, 10, 10)
    assert not peer.reserve_recheck(node_id(1), 10 + RECHECK_S)
    assert [peer.reserve_recheck(node_id(n), 20) for n in (1, 1, 2)] == [True, False, True]


def test_peer_that_pauses_in_its_handshake_gets_bounded_patience() -> None:
    round_trips = RoundTrips()
    round_trips.record(node_id(0), 600.0, now=0.0)
    round_trips.record(node_id(1), 0.1, now=0.0)
    assert round_trips.longest_s() == ROUND_TRIP_MAX_S
    assert round_trips.reconnect_s(node_id(0)) == RECONNECT_MAX_S
    round_trips.forget(node_id(0))
    assert round_trips.longest_s() == 0.1
