"""Nodes that crash, pause, close and restart, on simulated time."""

import pytest

from crdtpubsub.config import Config
from crdtpubsub.sim import World
from tests.sim.helpers import (
    QUICK,
    assert_no_more_transfers,
    in_one_room,
    knows,
    member_changes,
    seeds,
    transfers,
)


# P32 of Erlang's pg; S09 of Phoenix.Tracker
@pytest.mark.parametrize(("end", "within_s"), [("crash", 1.0), ("vanish", 20.0)])
def test_members_and_channels_of_dead_nodes_disappear(end, within_s) -> None:
    world = in_one_room(World(12, nodes=4, settle=True))
    world.join(3, "hall")
    world.run_until_quiet()
    for i in (3, 2):
        getattr(world, end)(i)
        world.run_until(lambda i=i: [*map(len, world.views("room"))] == [i], within=within_s)
    assert world.channels(0) == world.channels(1) == ("room",)


# T02 of Phoenix.Tracker
@pytest.mark.slow
def test_paused_node_learns_of_a_new_node_and_its_members() -> None:
    world = World(2, nodes=2, settle=True)
    world.pause(0)
    late = world.add_node()
    world.join(late, "lobby", "late")
    world.run_for(0.5)
    world.resume(0)
    world.run_until_quiet()
    assert world.members(0, "lobby") == {f"late@{late}"}
    assert transfers(world)[0] == (1, 0, 0)  # the one missing membership was pushed once
    assert_no_more_transfers(world)
    world.join(late, "lobby", "later")  # pushed, and not asked for
    world.run_until_quiet()
    assert world.members(0, "lobby") == {f"late@{late}", f"later@{late}"}
    assert transfers(world)[0] == (2, 0, 0)
    assert_no_more_transfers(world)


# T03 of Phoenix.Tracker
def test_resumed_node_needs_only_the_messages_in_its_queue() -> None:
    world = World(3, nodes=3, settle=True)
    world.pause(0)
    for node, client in ((1, "a"), (1, "b"), (2, "c")):
        world.join(node, "lobby", client)
    world.run_for(0.5)
    world.resume(0)
    world.run_until_quiet()
    assert world.members(0, "lobby") == {"a@1", "b@1", "c@2"}
    assert transfers(world)[0] == (3, 0, 0)
    assert_no_more_transfers(world)


# T04 of Phoenix.Tracker
def test_old_members_do_not_reappear_with_their_node() -> None:
    world = World(4, nodes=2, settle=True)
    world.join(1, "lobby", "old")
    world.run_until_quiet()
    world.crash(1)
    late = world.add_node()
    world.restart(1)
    world.run_until_quiet()
    assert world.views("lobby") == {frozenset()}
    assert set(world.states(late)) == {0, 1}


# T05 and T07 of Phoenix.Tracker
def test_pause_resume_crash_and_restart() -> None:
    world = World(5, nodes=2, settle=True, config=Config(forget_after_s=80.0))
    world.join(1, "lobby", "ann")
    world.run_until_quiet()
    first = world.slots[1].node
    world.pause(1)
    world.run_until(lambda: world.members(0, "lobby") == set(), within=60.0)
    assert knows(world, 0, first)
    world.resume(1)
    world.run_until(lambda: world.members(0, "lobby") == {"ann@1"}, within=60.0)
    assert world.slots[1].node == first  # the same process
    member_changes(world, 0)
    world.crash(1)
    world.run_until(lambda: member_changes(world, 0) == [("left", "ann@1")], within=60.0)
    assert world.members(0, "lobby", include_down=True) == {"ann@1"}
    world.restart(1)
    world.join(1, "lobby", "new")
    world.run_until_quiet()
    assert world.slots[1].node != first
    assert world.members(0, "lobby") == {"new@1"}
    world.run_until(lambda: not knows(world, 0, first), within=100.0)
    assert world.members(0, "lobby", include_down=True) == {"new@1"}


# T15 of Phoenix.Tracker
def test_closed_node_is_forgotten_at_once() -> None:
    world = World(15, nodes=2, settle=True)
    world.join(1, "lobby", "ann")
    world.run_until_quiet()
    gone = world.slots[1].node
    world.goodbye(1)
    world.run_until(lambda: world.members(0, "lobby") == set(), within=2.0)
    world.run_until(lambda: not knows(world, 0, gone), within=2.0)
    assert world.members(0, "lobby", include_down=True) == set()


# T16 of Phoenix.Tracker
def test_rolling_restart_transfers_no_old_members() -> None:
    world = World(16, nodes=2, settle=True)
    world.join(0, "lobby", "stays")
    world.join(1, "lobby", "goes")
    world.run_until_quiet()
    world.crash(1)
    late = world.add_node()
    world.run_until(lambda: world.members(late, "lobby") == {"stays@0"}, within=60.0)
    assert transfers(world)[late] == (1, 0, 0)  # once, and nothing of the departed node
    assert_no_more_transfers(world)  # while the old node is down, and not forgotten yet
    assert world.members(late, "lobby") == {"stays@0"}


@pytest.mark.parametrize("new_port", [False, True])
def test_members_of_the_old_process_end_with_a_restart(new_port: bool) -> None:
    world = World(5, nodes=3, settle=True)
    world.join(0, "room", "old")
    world.join(1, "room", "bob")
    world.run_until_quiet()
    world.restart(0, new_port=new_port)
    world.run_until_quiet()
    assert world.views("room") == {frozenset({"bob@1"})}
    sent, unlinked, local = world.publish(1, "room", b"x")
    assert (sent, unlinked, local) == (0, 0, 1)
    world.run_for(1.0)
    assert world.slots[0].delivered == []


@pytest.mark.parametrize("seed", seeds(1, nightly=4))
def test_forgotten_members_are_not_learned_again_from_others(seed: int) -> None:
    world = in_one_room(World(seed, nodes=4, config=QUICK, settle=True))
    world.cut(0, 3)
    world.run_for(8.0)
    world.cut(1, 3)
    world.run_for(8.0)
    world.crash(3)
    world.run_for(90.0)
    for i in range(3):
        members = world.slots[i].engine.member_set("default")
        assert not members.holds(world.slots[3].node)
    world.heal()
    world.run_until_quiet()
    assert len(world.members(0, "room")) == 3


@pytest.mark.parametrize("clock_stands", [True, False])
def test_node_that_was_paused_until_its_peers_forgot_it_is_listed_again(clock_stands: bool) -> None:
    world = in_one_room(World(15, nodes=4, config=QUICK, settle=True))
    world.pause(2, clock_stands=clock_stands)
    world.run_for(2 * QUICK.forget_after_s)
    assert world.members(0, "room") == {"client-0@0", "client-1@1", "client-3@3"}
    world.resume(2)
    world.run_until_quiet()
    assert len(world.members(2, "room")) == 4


def test_node_restarted_twice_while_links_are_cut() -> None:
    world = World(15, nodes=4, settle=True)
    for node_id in range(3):
        world.join(0, "room", f"life{node_id}")
        world.cut(0, 1 + node_id)
        world.run_for(3.0)
        if node_id < 2:
            world.restart(0)
    world.heal()
    world.run_until_quiet()
    assert world.views("room") == {frozenset({"life2@0"})}
    for i in range(1, 4):
        assert world.states(i)[0] == "alive"


@pytest.mark.parametrize(("ending", "crashes"), [("goodbye", 0), ("crash", 1), ("vanish", 1)])
def test_peer_that_ends_without_a_goodbye_is_counted_once(ending, crashes):
    world = World(1, nodes=3, settle=True)
    world.run_for(3)
    getattr(world, ending)(2)
    world.run_for(10)
    world.restart(2)
    world.run_for(20)
    assert world.slots[0].engine.counters["peers_crashed"] == crashes
