"""A slow node is not a dead node: CPU limits, pauses and late answers on simulated time."""

import pytest

from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership import clock, liveness
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.detector import Detector
from crdtpubsub._protocol.engine.membership.liveness import Liveness
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerEvent, PeerState
from crdtpubsub._protocol.engine.membership.rumours import opinion_of
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.sim import Violation, Weather, World
from tests.sim.helpers import QUICK, in_one_room, member_changes
from tests.sim.overload import NEAR_DELAYS_S, deaths, overloaded_world, storm


def _room(seed: int, nodes: int, **options: object) -> World:
    world = in_one_room(World(seed, nodes=nodes, settle=True, **options))
    world.run_for(2.0)
    return world


@pytest.mark.slow
def test_pause_under_a_shared_cpu_limit_starts_no_storm() -> None:
    storm(0)


def plant_the_old_detector(patch: pytest.MonkeyPatch) -> None:
    """Count a node's own pause against its peers, drop late answers, and broadcast suspicions."""
    move, answered, on_nodes = Cluster.transition, Detector.answered, Liveness.on_nodes

    def hide_all(self: Liveness, paused_s: float, now: float) -> None:
        for node_id in self._cluster.up() if paused_s > 2.5 else ():
            move(self._cluster, self._cluster.peers[node_id], PeerEvent.REFUSED_TWICE, now)

    def broadcast(self: Cluster, peer: KnownPeer, sign: PeerEvent, now: float) -> None:
        before = peer.state
        move(self, peer, sign, now)
        if peer.state is not before and peer.state in (PeerState.SUSPECT, PeerState.DOWN):
            self.broadcast(opinion_of(peer))

    def probe_again(self: Liveness, facts: object, sender: str, now: float) -> None:
        on_nodes(self, facts, sender, now)
        if facts.alive:
            self.check(self._cluster.peers[sender], now)

    patch.setattr(clock.LocalClock, "now", property(lambda self: self.monotonic))
    patch.setattr(clock.LocalClock, "to_monotonic", lambda self, local: local)
    patch.setattr(clock, "SLOWDOWN_MAX", 1)
    patch.setattr(liveness, "EXTRA_PROBES", 10**9)
    patch.setattr(Liveness, "resumed", hide_all)
    patch.setattr(Liveness, "on_nodes", probe_again)
    patch.setattr(Liveness, "_raise_incarnation", lambda self: self._cluster.raise_incarnation())
    patch.setattr(Cluster, "transition", broadcast)
    patch.setattr(Engine, "_heard", lambda *_: None)
    patch.setattr(KnownPeer, "reserve_probe", lambda self, *_: self.linked)
    patch.setattr(Detector, "is_late", lambda *_: False)
    patch.setattr(Detector, "answered", lambda s, *a: s.in_flight(a[1]) and answered(s, *a))
    patch.setattr("crdtpubsub.sim.checks.Suspicions.changed", lambda *_: None)  # fails first


@pytest.mark.nightly
def test_old_detector_causes_a_probe_storm(monkeypatch: pytest.MonkeyPatch) -> None:
    plant_the_old_detector(monkeypatch)
    with pytest.raises(Violation, match=r"not idle within 15.0 s: \d+ records a second"):
        storm(0)


@pytest.mark.nightly
def test_helpers_let_starved_nodes_of_a_large_cluster_catch_up():
    """This seed draws a cluster that has formed. Forming one takes minutes of such a CPU limit."""
    overloaded_world(3, nodes=80, idle_within_s=120.0, delays_s=NEAR_DELAYS_S)


@pytest.mark.parametrize("frames_first", [True, False])
@pytest.mark.parametrize("pause_s", [3.0, 12.0, 60.0], ids=["hidden", "redialled", "purged"])
def test_node_that_resumes_hides_no_peer_and_reaches_all(
    pause_s: float, frames_first: bool
) -> None:
    world = _room(2, 4, config=QUICK)
    world.ask(0, "room", b"before", confirm_s=10.0)
    world.run_for(1.0)
    member_changes(world, 0)
    world.pause(0)
    world.run_for(pause_s)
    world.resume(0, frames_first=frames_first)
    world.publish(0, "room", b"plain")
    counter, owners = world.ask(0, "room", b"confirmed", confirm_s=10.0)
    world.run_for(5.0)
    assert len(owners) == 3
    assert world.slots[0].settled[counter] == dict.fromkeys(owners, (Outcome.DELIVERED, 1))
    for process in world.slots[1:]:
        assert [payload for *_, payload in process.delivered] == [b"before", b"plain", b"confirmed"]
    assert member_changes(world, 0) == []
    assert set(world.states(1).values()) == {"alive"}


@pytest.mark.parametrize("nodes", [2, 4, pytest.param(16, marks=pytest.mark.nightly)])
def test_answers_that_are_always_late_cause_no_failure(nodes: int) -> None:
    world = _room(4, nodes)
    world.network.weather = Weather(delay_s=0.75)
    world.run_for(40.0)
    assert deaths(world) == 0


def test_node_that_receives_nothing_is_hidden_although_it_sends() -> None:
    world = _room(5, 4)
    world.cut((1, 2, 3), 0, one_way=True)
    world.run_until(lambda: all(world.states(i)[0] == "down" for i in (1, 2, 3)), within=25.0)


@pytest.mark.nightly
def test_dead_path_in_a_large_cluster_is_noticed_by_its_publisher() -> None:
    """The regular probe of that peer could take 15 s to come."""
    world = _room(6, 30)
    world.cut(0, 1)
    world.publish(0, "room", b"x")
    link_of = world.slots[0].engine.link_of
    world.run_until(lambda: link_of(world.slots[1].node) is None, within=8.0)
    assert deaths(world) == 0
