"""How soon, and at what cost, replicas agree after a broken connection or a partition."""

from collections import Counter

import pytest

from crdtpubsub._protocol.engine.effects import Redial
from crdtpubsub._protocol.engine.membership.links import PATIENCE_MIN_S
from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, Weather, World
from crdtpubsub.sim.cpu import IDLE_CORES
from crdtpubsub.sim.process import Process
from tests.sim.clusters import BehindBroker
from tests.sim.helpers import seeds, slow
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


def test_joins_that_a_node_refuses_cause_no_loop_of_digests():
    world = with_members(Mesh(1, 2, config=NO_GOSSIP))
    world.slots[1].engine.replication.config = Config(owner_members_max=1)
    world.partition(0, mode=CutMode.BREAK)
    for number in range(3):
        world.join(0, "room", f"user-{number}")
    world.heal()
    world.run_for(0.5)
    assert world.counters()["owner_full"] > 0
    before = records_sent(world)
    world.run_for(0.5)
    # The owner asks a few times about its unconfirmed joins. A loop would send hundreds.
    assert (records_sent(world) - before)["Digest"] < 10


# ---------------------------------------------------------------- dialling after a heal


@pytest.mark.parametrize("seed", seeds(2, nightly=4))
@pytest.mark.parametrize("mode", [CutMode.BREAK, CutMode.DROP])
def test_peer_is_dialled_when_its_host_accepts_connections_again(seed, mode):
    world = with_members(Mesh(seed, 2))
    split(world, 29.0 + seed, mode)
    world.heal()
    assert seconds_to_agree(world) < 0.75


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_first_peer_that_reconnects_brings_back_the_others(seed):
    """After 100 s, a node neither tests the hosts of hidden peers, nor keeps their links."""
    world = with_members(Mesh(seed, 8))
    split(world, 100.0)
    world.heal()
    assert seconds_to_agree(world) < 1.0
    assert world.rare["handshakes"] == 2 * 4 * 4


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


def test_greetings_of_a_peer_that_never_had_a_link_cause_no_dial():
    """While a cluster forms, a relay may admit a peer whose first handshake is under way."""
    world = with_members(Mesh(1, 2))
    world.cut(0, 2, one_way=True, mode=CutMode.BREAK)
    world.add_node()
    world.run_until(lambda: world.states(0).get(2) == "alive", within=3.0)
    world.run_for(1.5)
    assert world.rare["redials"] == 0


@pytest.mark.parametrize("mode", [CutMode.BREAK, *slow(CutMode.REJECT)])
def test_peer_that_keeps_greeting_from_behind_a_firewall_is_dialled_rarely(mode):
    world = with_members(Mesh(1, 2))
    world.cut(0, 1, one_way=True, mode=mode)
    world.run_for(20.0)
    world.rare.clear()
    hellos = world.slots[1].sent["Hello"]
    world.run_for(60.0)
    assert world.slots[1].sent["Hello"] - hellos > 30
    assert world.rare["redials"] <= 60 / PATIENCE_MIN_S + 4  # node 1 replaces its connection too


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "idle_multiple", "within_s"),
    [
        (10, 2, 12.0),
        (10, 10, 3.0),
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


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, nightly=2))
@pytest.mark.parametrize(("seconds", "within_s"), [(30.0, 4.0), (100.0, 7.0)])
def test_distant_nodes_heal_with_one_handshake_for_each_link(seed, seconds, within_s):
    world = with_members(Mesh(seed, 6, weather=FAR))
    split(world, seconds)
    before = warnings(world)
    world.heal()
    assert seconds_to_agree(world) < within_s
    world.run_for(15.0)
    assert world.rare["handshakes"] == 2 * 3 * 3
    assert warnings(world) == before


def test_pull_from_a_distant_peer_waits_three_round_trips_longer():
    world = with_members(Mesh(1, 3, weather=FAR))
    asker, owner, _ = world.slots
    gossip = asker.engine.replication.scopes["default"].gossip
    assert gossip.pull(owner.node, (5, 6), owner.node, asker.clock())  # it is never sent
    moved_s = seconds_until(world, lambda: "pull_moved" in world.counters())
    assert 1.9 <= moved_s < 2.5  # a tick notices it


@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_distant_node_reconnects_to_its_broker_without_a_redial(seed):
    """Each node is 300 ms from the broker, and so 600 ms from the others."""
    world = with_members(BehindBroker(seed, 3, weather=FAR))
    world.evict(0, 1.0)
    for i in range(3):
        replace_member(world, i)
    assert seconds_to_agree(world) < 6.0
    world.run_for(10.0)
    assert not {"redialled", "pull_moved", "returned"} & world.counters().keys()
    assert warnings(world) == []
