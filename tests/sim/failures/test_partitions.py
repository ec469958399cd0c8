"""Partitions and missing links, on simulated time."""

from itertools import combinations, permutations
from random import Random

import pytest

from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, World
from tests.sim.helpers import (
    assert_no_more_transfers,
    in_one_room,
    member_changes,
    seeds,
    transfers,
)


# P13, P15 and P16 of Erlang's pg; S04 of Phoenix.Tracker
@pytest.mark.parametrize("seconds", [30.0, 100.0], ids=["hidden", "forgotten"])
def test_changes_on_both_sides_merge_after_a_partition(seconds) -> None:
    world = World(13, nodes=3, config=Config(forget_after_s=80.0), settle=True)
    for i, client in enumerate(("alice", "bob", "cid")):
        world.join(i, "lobby", client)
    world.join(1, "before", "bob")
    world.run_until_quiet()
    world.partition(0)
    world.run_for(seconds)
    assert world.members(0, "lobby") == {"alice@0"}

    world.join(0, "lobby", "david")
    world.leave(0, "lobby", "alice")
    assert world.leave(0, "unknown", "david") == 0
    world.leave(1, "before", "bob")
    world.join(1, "after", "bob")
    world.join(2, "lobby", "eve")
    assert world.members(0, "lobby") == {"david@0"}
    member_changes(world, 0)

    world.heal()
    world.run_until_quiet()
    assert world.views("lobby") == {frozenset({"bob@1", "cid@2", "david@0", "eve@2"})}
    assert world.channels(0) == ("after", "lobby")
    assert ("joined", "cid@2") in member_changes(world, 0)


# P14 of Erlang's pg
def test_partition_that_heals_before_it_is_detected() -> None:
    world = World(14, nodes=2, settle=True)
    world.join(1, "three", "p")
    world.run_until_quiet()
    world.partition(0)
    world.run_for(0.2)
    world.heal()
    world.reset(0, 1)
    world.reset(1, 0)
    world.join(1, "one", "p")
    third = world.add_node()
    world.run_until_quiet()
    assert world.members(third, "one") == {"p@1"}


# P21 of Erlang's pg
def test_node_started_during_a_partition() -> None:
    world = World(21, nodes=2, settle=True)
    world.partition(1)
    world.restart(1)
    world.join(1, "g", "lonely")
    world.run_for(20.0)
    assert world.members(1, "g") == {"lonely@1"}
    world.heal()
    world.run_until_quiet()
    assert world.views("g") == {frozenset({"lonely@1"})}


# P31 of Erlang's pg
@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(1, nightly=5))
def test_members_are_visible_over_any_path(seed: int) -> None:
    """After any cuts each node lists the members of all nodes that it reaches over others."""
    rng = Random(seed)
    count = rng.randint(6, 10)
    world = World(seed, nodes=count, settle=True)
    for i in range(count):
        world.join(i, "g", "p")
    world.run_until_quiet()
    pairs = list(combinations(range(count), 2))
    left = rng.sample(pairs, rng.randint(count // 2, count))  # few enough for long ways
    for i, j in pairs:
        if (i, j) not in left:
            world.cut(i, j, mode=rng.choice(list(CutMode)))
    reached = {i: set(world.network.hops(i, range(count))) for i in range(count)}

    def listed(channel: str, client: str) -> bool:
        return all(
            world.members(i, channel) == {f"{client}@{j}" for j in reached[i]} for i in reached
        )

    world.run_until(lambda: listed("g", "p"), within=60.0)
    for i in range(count):  # and news goes all the way
        world.leave(i, "g", "p")
        world.join(i, "h", "q")
    world.run_until(lambda: listed("h", "q") and world.views("g") == {frozenset()}, within=60.0)
    world.heal()
    world.run_until_quiet()
    assert world.views("h") == {frozenset(f"q@{i}" for i in range(count))}


# P31 of Erlang's pg
@pytest.mark.nightly
def test_members_are_visible_along_a_chain_of_twelve() -> None:
    """Ten nodes forward each probe. When the far end dies, its member disappears everywhere."""
    world = World(31, nodes=12, settle=True)
    for i, j in combinations(range(12), 2):
        if j - i > 1:
            world.cut(i, j)
    for i in range(12):
        world.join(i, "g", "p")
    everybody = frozenset(f"p@{i}" for i in range(12))
    world.run_until(lambda: world.views("g") == {everybody}, within=120.0)
    calm = [len(p.changes) for p in world.slots]
    world.run_for(60.0)
    assert [len(p.changes) for p in world.slots] == calm  # and nobody flaps
    world.crash(11)
    world.run_until(lambda: world.views("g") == {everybody - {"p@11"}}, within=60.0)
    assert world.counters()["relayed_on"] > 0


def test_indirect_probes_do_not_loop_between_two_helpers() -> None:
    """0 and 1 reach 3 over 2 only. When 2 dies, each may expect the other to know a path."""
    world = World(4, nodes=4, settle=True)
    for i in (0, 1):
        world.cut(i, 3)
    world.join(3, "g", "p")
    world.run_until(lambda: world.views("g") == {frozenset({"p@3"})}, within=30.0)
    for process, other in ((world.slots[0], world.slots[1]), (world.slots[1], world.slots[0])):
        (far,) = [p for p in process.engine.peers() if p.node == world.slots[3].node]
        far.relayed.helper = other.node
    world.crash(2)
    before = sum(p.sent.get("ProbeFor", 0) for p in world.slots)
    world.run_for(10.0)
    assert world.members(0, "g") == world.members(1, "g") == set()
    asked = sum(p.sent.get("ProbeFor", 0) for p in world.slots) - before
    assert asked < 100, asked


# T03 of Phoenix.Tracker
def test_isolated_node_fetches_each_member_once() -> None:
    """A Tracker asks one replica for everything; this node asks at most once for each owner."""
    world = World(3, nodes=3, settle=True)
    world.partition(0)
    for node, client in ((1, "a"), (1, "b"), (2, "c")):
        world.join(node, "lobby", client)
    world.run_for(3.0)
    assert world.members(0, "lobby") == set()
    world.heal()
    world.run_until_quiet()
    assert world.members(0, "lobby") == {"a@1", "b@1", "c@2"}
    entries, pulls, deltas = transfers(world)[0]
    assert (entries, deltas) == (3, 0)
    assert 1 <= pulls <= 2
    assert_no_more_transfers(world)


# K07 of delta_crdt_ex
def test_one_way_link_is_bypassed() -> None:
    world = World(7, nodes=3, settle=True)
    world.cut(1, 0, one_way=True)
    world.join(1, "map", "b")
    world.run_until(lambda: "b@1" in world.members(2, "map"), within=60.0)
    world.heal()
    world.run_until_quiet()
    assert world.views("map") == {frozenset({"b@1"})}


# N05 of delta_crdt_ex
@pytest.mark.slow
def test_thousands_of_members_merge_when_two_nodes_meet() -> None:
    world = World(5, nodes=2, settle=True)
    world.partition(0)
    for n in range(1_000):
        world.join(0, f"c{n % 50}", f"a{n}")
        world.join(1, f"c{n % 50}", f"b{n}")
    world.run_for(1.0)
    world.heal()
    world.run_until_quiet()
    for i in range(2):
        assert sum(len(world.members(i, f"c{n}")) for n in range(50)) == 2_000


def test_channel_deleted_on_one_side_and_joined_on_the_other() -> None:
    world = World(1, nodes=3, settle=True)
    world.join(0, "room", "ann")
    world.join(1, "room", "bob")
    world.join(2, "room", "cid")
    world.run_until_quiet()
    world.partition(1)
    world.run_for(20.0)
    assert world.del_channel(0, "room") == 3  # bob is down here, and observed
    world.join(1, "room", "new")
    world.run_for(5.0)
    world.heal()
    world.run_until_quiet()
    assert world.views("room") == {frozenset({"new@1"})}
    assert world.exits("room") == ["ann@0", "bob@1", "cid@2"]


def test_channel_deleted_on_both_sides_ends_each_member_once() -> None:
    world = World(2, nodes=4, settle=True)
    for i in range(4):
        world.join(i, "room", f"c{i}")
    world.run_until_quiet()
    world.partition((0, 1))
    world.del_channel(0, "room")
    world.del_channel(3, "room")
    world.run_for(10.0)
    world.heal()
    world.run_until_quiet()
    assert world.views("room") == {frozenset()}
    assert world.exits("room") == ["c0@0", "c1@1", "c2@2", "c3@3"]


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_channel_added_deleted_and_added_in_every_order(order: tuple[int, ...]) -> None:
    """Three nodes write. Their changes reach the fourth in each order."""
    world = World(3, nodes=4, settle=True)
    world.add_channel(0, "room")
    world.run_until_quiet()
    world.partition(3)
    world.del_channel(1, "room")
    world.run_for(1.0)
    world.add_channel(2, "room")
    world.run_for(1.0)
    for i in order:
        world.network.heal([(i, 3), (3, i)])
        world.run_for(3.0)
    world.run_until_quiet()
    for process in world.running():
        assert process.engine.names("default") == {"room"}


def test_old_deletion_keeps_a_new_membership() -> None:
    world = World(4, nodes=3, settle=True)
    world.join(0, "room", "ann")
    world.run_until_quiet()
    world.partition(0)
    world.del_channel(1, "room")
    world.leave(0, "room", "ann")
    world.join(0, "room", "ann")
    world.run_for(10.0)
    world.heal()
    world.run_until_quiet()
    assert world.views("room") == {frozenset({"ann@0"})}
    assert world.exits("room") == []


@pytest.mark.parametrize("mode", CutMode)
def test_members_without_a_direct_link_are_listed_and_refused(mode: CutMode) -> None:
    world = World(6, nodes=3, settle=True)
    world.cut(0, 2, mode=mode)
    world.join(0, "room", "ann")
    world.join(2, "room", "cid")
    world.run_for(30.0)
    world.run_until_quiet()
    assert world.views("room") == {frozenset({"ann@0", "cid@2"})}
    sent, unlinked, local = world.publish(0, "room", b"x")
    world.run_for(2.0)
    assert world.slots[2].delivered == []
    assert local == 1
    if mode is not CutMode.DROP:  # a firewall that drops leaves a link that only probes disprove
        assert (sent, unlinked) == (0, 1)
    world.run_for(30.0)
    before = [len(p.changes) for p in world.slots]
    world.run_for(60.0)
    assert [len(p.changes) for p in world.slots] == before, "listed without a flap"


def test_full_partition_heals() -> None:
    world = in_one_room(World(11, nodes=4, settle=True))
    for i in range(4):
        world.partition(i)
    world.run_for(60.0)
    for i in range(4):
        assert world.members(i, "room") == {f"client-{i}@{i}"}
    world.heal()
    world.run_until_quiet()
    assert len(world.members(0, "room")) == 4


@pytest.mark.parametrize("is_observer", [False, True])
@pytest.mark.parametrize("starts_first", [False, True])
def test_only_an_application_vouches_across_a_partition(starts_first, is_observer) -> None:
    world = World(3, nodes=2, settle=True)
    world.join(1, "room")
    world.run_for(5)
    if not starts_first:
        world.partition([0], [1])
        world.run_for(30)
    third = world.slots[world.add_node()]
    if is_observer:
        third.engine.cluster.become_observer()
    if starts_first:
        world.run_for(5)
        world.partition([0], [1])
    world.run_for(15)
    for _ in range(60):
        world.run_for(0.5)
        assert world.members(0, "room") == (set() if is_observer else {"client-1@1"})
    assert world.states(third.index) == {0: "alive", 1: "alive"}
