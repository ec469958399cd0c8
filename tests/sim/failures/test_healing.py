"""How soon, and at what cost, replicas agree after a broken connection or a partition."""

from collections import Counter

import pytest

from crdtpubsub._protocol.engine.effects import Redial
from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, Weather, World
from crdtpubsub.sim.cpu import IDLE_CORES
from crdtpubsub.sim.process import Process
from tests.sim.helpers import seeds
from tests.sim.sites import seconds_until

NO_GOSSIP = Config(gossip_interval_s=3600.0)
"""Leaves only the repairs and digests that a new link causes."""
FAR = Weather(delay_s=0.15, jitter_s=0.002)
"""A round trip of 300 ms."""


class Counted(Process):
    def connected(self, link, peer):
        self.world.rare["handshakes"] += 1
        return super().connected(link, peer)

    def dial(self, effect):
        self.world.rare["redials"] += isinstance(effect, Redial)
        super().dial(effect)


class Mesh(World):
    """A world that counts its handshakes and redials, and has the outboxes of real nodes."""

    outbox_bytes_max = Config().outbox_bytes_max

    def _create(self, index, node, **options):
        return Counted(self, index, node, **options)


def with_members(world):
    for i in range(len(world.slots)):
        world.join(i, "room", "old")
    world.run_until_quiet()
    world.run_for(12.0 + world.rng.random())
    return world


def replace_member(world, i):
    world.join(i, "room", "new")
    world.leave(i, "room", "old")


def split(world, seconds, mode=CutMode.BREAK):
    """Halve the cluster, replace each node's member meanwhile, and reset the counts."""
    nodes = range(len(world.slots))
    world.partition(nodes[::2], mode=mode)
    world.run_for(seconds / 2)
    for i in nodes:
        replace_member(world, i)
    world.run_for(seconds / 2)
    world.rare.clear()


def seconds_to_agree(world):
    right = frozenset(f"new@{process.index}" for process in world.slots)
    return seconds_until(world, lambda: world.views("room") == {right})


def records_sent(world):
    return sum((process.sent for process in world.slots), Counter())


def warnings(world):
    return [note.text for process in world.slots for note in process.notes]


# ---------------------------------------------------------------- comparing after a pull


def test_leave_that_was_lost_with_a_join_is_repaired_on_the_new_link():
    world = with_members(Mesh(1, 4, config=NO_GOSSIP))
    split(world, 0.002)
    world.heal()
    assert seconds_to_agree(world) < 0.15  # the transport dials again after 0.1 s


@pytest.mark.parametrize("weather", [Weather(), FAR], ids=["near", "far"])
def test_digests_end_although_members_keep_changing(weather):
    world = with_members(Mesh(1, 2, config=NO_GOSSIP, weather=weather))
    for number in range(400):
        world.later(number / 50, world.join, 0, "busy", f"user-{number}")
        world.later(number / 50 + 0.1, world.leave, 0, "busy", f"user-{number}")
    split(world, 0.05)
    world.heal()
    seconds_to_agree(world)
    world.run_for(1.0)
    before = records_sent(world)
    world.run_for(8.0)
    assert (records_sent(world) - before)["Digest"] == 0
    assert len(world.views("busy")) == 1


# ---------------------------------------------------------------- dialling after a heal


@pytest.mark.parametrize("seed", seeds(2, nightly=4))
@pytest.mark.parametrize("mode", [CutMode.BREAK, CutMode.DROP])
def test_peer_is_dialled_when_its_host_accepts_connections_again(seed, mode):
    world = with_members(Mesh(seed, 2))
    split(world, 29.0 + seed, mode)
    world.heal()
    assert seconds_to_agree(world) < 0.75


@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_peer_that_was_visible_only_through_others_is_dialled_when_it_greets(seed):
    world = with_members(Mesh(seed, 3))
    first, second, _ = world.slots
    world.cut(0, 1, mode=CutMode.BREAK)
    world.run_for(22.0 + seed)
    assert world.states(0)[1] == "alive"
    world.heal()
    world.redial(second.links[first.endpoint])
    assert seconds_until(world, lambda: world.network.in_touch(first, second)) < 0.25


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "idle_multiple", "within_s"),
    [
        (10, 2, 12.0),
        pytest.param(10, 10, 3.0, marks=pytest.mark.nightly),
        pytest.param(40, 5, 25.0, marks=[pytest.mark.nightly, pytest.mark.timeout(1200)]),
    ],
)
def test_heal_under_a_cpu_limit_needs_about_one_handshake_for_each_link(
    nodes, idle_multiple, within_s
):
    world = with_members(Mesh(1, nodes))
    split(world, 30.0)
    world.throttle(range(nodes), idle_multiple * nodes * IDLE_CORES)
    hellos = records_sent(world)["Hello"]
    world.heal()
    assert seconds_to_agree(world) < within_s
    world.run_until_idle(within=30.0)
    cut_links = nodes * nodes // 2
    assert cut_links <= world.rare["handshakes"] <= 1.1 * cut_links
    assert records_sent(world)["Hello"] - hellos <= 2.5 * cut_links
    assert world.counters()["returned"] == cut_links  # no peer was hidden again


# ---------------------------------------------------------------- at a distance


@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_distant_nodes_form_and_reconnect_without_a_redial(seed):
    world = with_members(Mesh(seed, 4, weather=FAR))
    split(world, 0.002)
    world.heal()
    assert seconds_to_agree(world) < 3.5
    assert world.rare == Counter(handshakes=8, redials=0)
    assert not {"redialled", "pull_moved", "returned"} & world.counters().keys()
    assert warnings(world) == []
