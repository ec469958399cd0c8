"""Members that join, on simulated time."""

from crdtpubsub.sim import World
from tests.sim.helpers import Changes, changes, local_members, member_changes


# P01 of Erlang's pg
def test_join_and_leave_on_a_single_node() -> None:
    world = World(1, nodes=1)
    world.join(0, "g", "me")
    assert world.members(0, "g") == {"me@0"} == local_members(world, 0, "g")
    assert world.channels(0) == ("g",)
    world.leave(0, "g", "me")
    assert world.members(0, "g") == set()
    assert world.channels(0) == ()


# P05 of Erlang's pg
def test_repeated_join_is_idempotent() -> None:
    world = World(5, nodes=1)
    for _ in range(3):
        world.join(0, "g", "me")
    assert world.members(0, "g") == {"me@0"}
    assert world.leave(0, "unknown", "me") == 0
    assert world.leave(0, "g", "me") == 1
    assert world.leave(0, "g", "me") == 0
    world.join(0, "g", "me")
    world.join(0, "g", "p")
    world.leave(0, "g", "p")
    assert world.members(0, "g") == {"me@0"}


# P06 of Erlang's pg
def test_a_node_is_not_its_own_peer() -> None:
    """Node 0 is its own seed, so it connects to itself."""
    world = World(6, nodes=2, settle=True)
    world.join(0, "g", "me")
    world.run_for(5.0)
    assert world.members(0, "g") == {"me@0"}
    assert list(world.states(0)) == [1]


# P09 of Erlang's pg
def test_two_nodes_see_each_others_members() -> None:
    world = World(9, nodes=2, settle=True)
    world.join(0, "g", "p")
    world.run_until_quiet()
    assert world.members(1, "g") == {"p@0"}
    assert local_members(world, 1, "g") == set()
    world.leave(0, "g", "p")
    world.run_until_quiet()
    assert world.members(1, "g") == set()
    world.join(1, "g", "p2")
    world.join(1, "g", "p3")
    world.run_until_quiet()
    assert world.members(0, "g") == {"p2@1", "p3@1"}
    world.crash(1)
    world.run_until_quiet()
    assert world.members(0, "g") == set()


# P12 of Erlang's pg
def test_new_node_sees_existing_members() -> None:
    world = World(12, nodes=1)
    world.join(0, "g", "p")
    late = world.add_node()
    world.run_until_quiet()
    assert world.members(late, "g") == {"p@0"}
    assert local_members(world, late, "g") == set()
    world.leave(0, "g", "p")
    world.run_until_quiet()
    assert world.members(late, "g") == set()


# P17 of Erlang's pg
def test_remote_members_are_not_local() -> None:
    world = World(17, nodes=2, settle=True)
    world.join(1, "g", "r")
    world.join(1, "g", "r")
    world.run_until_quiet()
    assert local_members(world, 0, "g") == set()
    assert world.publish(0, "g", b"x") == (1, 0, 0)


# P18 of Erlang's pg
def test_joining_again_while_another_node_starts() -> None:
    world = World(18, nodes=1)
    world.join(0, "g", "p")
    late = world.add_node()
    world.join(0, "g", "p")
    world.run_until_quiet()
    assert world.members(0, "g") == world.members(late, "g") == {"p@0"}


# P25 of Erlang's pg
def test_changes_are_reported_in_order() -> None:
    world = World(25, nodes=2, settle=True)
    told: Changes = []
    for step in (
        lambda: world.join(0, "g", "me"),
        lambda: world.join(1, "g", "r"),
        lambda: world.join(1, "g", "r"),
        lambda: world.leave(0, "g", "me"),
        lambda: world.leave(1, "g", "r"),
        lambda: world.join(1, "g", "r"),
        lambda: world.crash(1),
    ):
        step()
        world.run_for(2.0)
        told += changes(world, 0)
    assert told == [
        ("joined", "g", "me@0"),
        ("joined", "g", "r@1"),
        ("left", "g", "me@0"),
        ("left", "g", "r@1"),
        ("joined", "g", "r@1"),
        ("left", "g", "r@1"),
    ]


# P28 of Erlang's pg
def test_each_join_is_reported_once() -> None:
    world = World(28, nodes=2, settle=True)
    world.join(1, "one", "me")
    world.join(1, "two", "me")
    world.run_for(20.0)
    assert sorted(changes(world, 0)) == [("joined", "one", "me@1"), ("joined", "two", "me@1")]


# S03 of Phoenix.Tracker
def test_members_of_two_nodes_merge() -> None:
    world = World(3, nodes=2, settle=True)
    world.join(0, "lobby", "alice")
    world.join(1, "lobby", "bob")
    world.run_until_quiet()
    assert world.views("lobby") == {frozenset({"alice@0", "bob@1"})}
    assert sorted(member_changes(world, 0)) == [("joined", "alice@0"), ("joined", "bob@1")]
    world.run_for(10.0)
    assert member_changes(world, 0) == []  # again: no events
    world.leave(0, "lobby", "alice")
    world.run_until_quiet()
    assert ("left", "alice@0") in member_changes(world, 1)
    world.join(1, "lobby", "carol")
    world.run_until_quiet()
    assert member_changes(world, 0) == [("left", "alice@0"), ("joined", "carol@1")]
    world.update(1, "lobby", "carol", b"\xa4away")
    world.run_until_quiet()
    assert member_changes(world, 0) == [("updated", "carol@1")]  # theirs: a leave and a join


# S07 of Phoenix.Tracker
def test_a_member_is_only_in_the_channel_that_it_joined() -> None:
    world = World(7, nodes=1)
    assert world.members(0, "lobby") == set()
    world.join(0, "lobby", "ann")
    assert world.members(0, "lobby") == {"ann@0"}
    assert world.members(0, "other") == set()


# S08 of Phoenix.Tracker
def test_same_client_id_on_two_nodes_is_two_members() -> None:
    world = World(8, nodes=2, settle=True)
    world.join(0, "lobby", "ann")
    world.join(1, "lobby", "ann")
    world.run_until_quiet()
    assert world.views("lobby") == {frozenset({"ann@0", "ann@1"})}
    assert world.views("other") == {frozenset()}


# T01 of Phoenix.Tracker
def test_a_node_without_peers_keeps_running() -> None:
    world = World(1, nodes=1)
    world.join(0, "lobby", "me")
    world.run_for(30.0)
    assert world.slots[0].engine.next_deadline() > world.now
    assert world.states(0) == {}
    assert world.members(0, "lobby") == {"me@0"}


# K02 of delta_crdt_ex
def test_fifty_joins_arrive_within_a_second() -> None:
    world = World(2, nodes=3, settle=True)
    for n in range(50):
        world.join(0, "map", f"k{n}")
    world.run_until(lambda: len(world.members(1, "map")) == 50, within=1.0)


# K08 of delta_crdt_ex
def test_two_nodes_may_share_a_name() -> None:
    world = World(8, nodes=1)
    for _ in range(2):
        world.add_node("twin")
    world.run_until_quiet()
    world.join(1, "map", "a")
    world.join(2, "map", "a")
    world.run_until_quiet()
    assert world.views("map") == {frozenset({"a@1", "a@2"})}


# K15 of delta_crdt_ex
def test_channels_with_a_prefix() -> None:
    world = World(15, nodes=1)
    for channel in ("x.1", "x.2", "y.1"):
        world.join(0, channel, "a")
    known = tuple(sorted(world.slots[0].engine.names("default")))
    assert [name for name in known if name.startswith("x.")] == ["x.1", "x.2"]
