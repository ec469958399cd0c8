"""Failure detection (SWIM with Lifeguard) on simulated time: delays and false positives."""

from random import Random

import pytest

from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, Weather, World
from tests.sim.helpers import seeds
from tests.sim.overload import deaths


def _gone_after(world: World, victim: int) -> float:
    """Return the time until no node lists the member of `victim`, which has just gone silent."""
    others = [p.index for p in world.running() if p.index != victim]
    start = world.now
    while any(world.members(i, "g") for i in others):
        assert world.now - start < 60.0
        world.run_for(0.01)
    return world.now - start


def _silent_owner(seed: int, nodes: int) -> float:
    world = World(seed, nodes=nodes, settle=True)
    world.join(nodes - 1, "g", "p")
    world.run_until_quiet()
    world.run_for(Random(seed).uniform(3.0, 6.0))
    world.pause(nodes - 1)
    took = _gone_after(world, nodes - 1)
    assert deaths(world) == nodes - 1  # the victim, by each of the others
    return took


@pytest.mark.parametrize(("nodes", "within_s"), [(2, 8.0), (5, 5.0), (16, 7.0)])
def test_silent_process_is_detected(nodes: int, within_s: float) -> None:
    runs = seeds(20 // nodes, nightly=60 // nodes)
    assert max(_silent_owner(20 + seed, nodes) for seed in runs) <= within_s


@pytest.mark.nightly
def test_earlier_accusations_confirm_a_later_suspicion() -> None:
    """Without them a suspicion lasts up to 8 s instead of 2."""
    took = sorted(_silent_owner(seed, 5) for seed in range(20, 40))
    assert took[len(took) // 2] < 4.0


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_ten_percent_of_loss_causes_no_failure(seed: int) -> None:
    world = World(seed, nodes=8, settle=True)
    world.network.weather = Weather(delay_s=0.005, jitter_s=0.01, loss=0.1)
    world.run_for(120.0)
    assert deaths(world) == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_random_pauses_of_two_seconds_cause_no_failure(seed: int) -> None:
    rng = Random(seed)
    world = World(seed, nodes=8, settle=True)
    while world.now < 90.0:
        some = rng.sample(range(8), 2)
        for i in some:
            world.pause(i)
        world.run_for(2.0)
        for i in some:
            world.resume(i, frames_first=rng.random() < 0.5)
        world.run_for(rng.uniform(0.0, 3.0))
    assert deaths(world) == 0


@pytest.mark.parametrize("nodes", [3, 6])
def test_firewall_between_two_nodes_causes_no_failure(nodes: int) -> None:
    world = World(nodes, nodes=nodes, settle=True)
    world.join(1, "g", "p")
    world.run_until_quiet()
    world.cut(0, 1, mode=CutMode.REJECT)
    world.run_for(60.0)
    assert deaths(world) == 0
    assert world.views("g") == {frozenset({"p@1"})}


def test_a_crash_is_known_before_any_probe_fails() -> None:
    """A reset link, a refused dial of one's own, and a second node that is refused, too."""
    world = World(5, nodes=5, settle=True)
    world.join(4, "g", "p")
    world.run_until_quiet()
    world.crash(4)
    assert _gone_after(world, 4) < 0.1


@pytest.mark.slow
def test_crashes_in_quick_succession_are_each_detected_at_once() -> None:
    world = World(5, nodes=24, settle=True)
    for i in range(4, 24):
        world.join(i, f"g{i}", "p")
    world.run_until_quiet()
    for i in range(4, 24):
        world.crash(i)
        world.run_for(0.02)
        assert world.views(f"g{i}") == {frozenset()}
        world.run_for(0.1)


@pytest.mark.parametrize(
    ("stay", "die"), [(1, 4), (2, 8), pytest.param(3, 16, marks=pytest.mark.nightly)]
)
def test_processes_that_die_together_are_detected_like_one(stay: int, die: int) -> None:
    """Survivors must not wait for the opinion of other dead peers."""
    for seed in seeds(1, nightly=3):
        world = World(seed, nodes=stay + die, settle=True)
        for i in range(stay, stay + die):
            world.join(i, "g", "p")
        world.run_until_quiet()
        rng = Random(seed)
        for i in range(stay, stay + die):
            world.later(rng.uniform(0.0, 0.02), world.crash, i)
        world.run_for(0.05)
        assert world.views("g") == {frozenset()}


@pytest.mark.parametrize("nodes", [3, pytest.param(30, marks=pytest.mark.nightly)])
def test_process_that_dies_while_it_starts_is_detected(nodes: int) -> None:
    """Peers that were never linked to the process cannot confirm its death."""
    for seed in seeds(1, nightly=3):
        world = World(seed, nodes=nodes, settle=True)
        young = world.add_node()
        world.join(young, "g", "p")
        while not any(world.members(i, "g") for i in range(nodes)):
            world.run_for(0.0005)
        world.crash(young)
        world.run_for(0.05)
        assert world.views("g") == {frozenset()}


def test_refused_connection_waits_for_the_opinion_of_other_peers() -> None:
    """A firewall reload breaks all links, and from then on node 1 refuses node 0."""
    world = World(6, nodes=4, settle=True)
    world.join(1, "g", "p")
    world.run_until_quiet()
    for i in (2, 3):
        world.reset(0, i)
    world.cut(0, 1, mode=CutMode.REJECT)
    world.run_for(60.0)
    assert deaths(world) == 0
    assert world.views("g") == {frozenset({"p@1"})}


def test_silent_link_is_redialled() -> None:
    """Others reach the peer: messages on the dead link must not count as queued forever."""
    world = World(9, nodes=3, settle=True)
    world.join(1, "g", "p")
    world.run_until_quiet()
    world.cut(0, 1)  # frames vanish, and no connection breaks
    world.run_for(15.0)
    assert world.members(0, "g") == {"p@1"}
    assert world.publish(0, "g", b"x") == (0, 1, 0)
    assert world.counters()["redialled"] > 0
    world.heal()
    world.run_until(lambda: world.publish(0, "g", b"y") == (1, 0, 0), within=15.0)
    assert deaths(world) == 0


def test_redials_of_dead_addresses_back_off() -> None:
    world = World(10, nodes=2, settle=True)
    world.vanish(1)
    world.run_for(600.0)
    assert world.counters()["redialled"] < 20


@pytest.mark.nightly
def test_indirectly_discovered_peers_cause_no_redials() -> None:
    """A late answer through another peer must not make a working link look dead."""
    world = World(seed=1, nodes=60, config=Config(candidates_max=15), settle=True)
    world.run_for(8.0)
    assert not sum(process.engine.counters["redialled"] for process in world.slots)
