"""Members that join, on simulated time."""

from crdtpubsub.sim import World
from tests.sim.helpers import Changes, changes, member_changes, metadata


# P01 and P05 of Erlang's pg; S07, T01, T08 and T09 of Phoenix.Tracker; K15 of delta_crdt_ex
def test_joins_and_leaves_of_a_lone_node_are_idempotent() -> None:
    world = World(5, nodes=1)
    for channel in ("one", "one", "two"):
        world.join(0, channel, "me")
    world.join(0, "two", "other")
    world.run_for(30.0)
    assert world.slots[0].engine.next_deadline() > world.now
    assert (world.members(0, "one"), world.members(0, "unknown")) == ({"me@0"}, set())
    assert world.channels(0) == ("one", "two")

    changes(world, 0)
    assert [world.leave(0, channel, "me") for channel in ("unknown", "one", "one")] == [0, 1, 0]
    assert changes(world, 0) == [("left", "one", "me@0")]
    assert world.channels(0) == ("two",)
    world.leave(0, "two", "other")
    assert world.members(0, "two") == {"me@0"}


# P06 of Erlang's pg
def test_a_node_is_not_its_own_peer() -> None:
    """Node 0 is its own seed, so it connects to itself."""
    world = World(6, nodes=2, settle=True)
    world.join(0, "g", "me")
    world.run_for(5.0)
    assert world.members(0, "g") == {"me@0"}
    assert list(world.states(0)) == [1]


# P12, P17 and P18 of Erlang's pg
def test_new_node_sees_existing_members() -> None:
    world = World(12, nodes=1)
    world.join(0, "g", "p")
    late = world.add_node()
    world.join(0, "g", "p")
    world.run_until_quiet()
    assert world.members(late, "g") == {"p@0"}
    assert world.publish(late, "g", b"x") == (1, 0, 0)
    world.leave(0, "g", "p")
    world.run_until_quiet()
    assert world.members(late, "g") == set()


# P09 and P25 of Erlang's pg; S03 of Phoenix.Tracker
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


# K02 of delta_crdt_ex
def test_fifty_joins_arrive_within_a_second() -> None:
    world = World(2, nodes=3, settle=True)
    for n in range(50):
        world.join(0, "map", f"k{n}")
    world.run_until(lambda: len(world.members(1, "map")) == 50, within=1.0)


# S08 of Phoenix.Tracker; K08 of delta_crdt_ex
def test_two_nodes_may_share_a_name_and_a_client_id() -> None:
    world = World(8, nodes=1)
    for _ in range(2):
        world.add_node("twin")
    world.run_until_quiet()
    world.join(1, "map", "a")
    world.join(2, "map", "a")
    world.run_until_quiet()
    assert world.views("map") == {frozenset({"a@1", "a@2"})}


# T11 and T12 of Phoenix.Tracker
def test_update_changes_one_channel_and_is_reported_without_a_leave() -> None:
    world = World(11, nodes=2, settle=True)
    for channel in ("one", "two"):
        world.join(0, channel, "ann", meta=b"1")
    world.run_until_quiet()
    member_changes(world, 1)
    world.update(0, "one", "ann", b"2")
    world.run_until_quiet()
    assert member_changes(world, 1) == [("updated", "ann@0")]
    assert (metadata(world, 1, "one"), metadata(world, 1, "two")) == ({"ann": b"2"}, {"ann": b"1"})


# K01, K04 and K09 of delta_crdt_ex, which reads it back from a storage instead of a peer
def test_latest_metadata_reaches_old_and_new_nodes() -> None:
    world = World(4, nodes=3, settle=True)
    for value in (b"1", b"2", b"3"):
        world.join(0, "map", "a", meta=value)
        assert metadata(world, 0) == {"a": value}
    world.run_until_quiet()
    world.add_node()
    world.run_until_quiet()
    assert [metadata(world, i) for i in range(4)] == [{"a": b"3"}] * 4
