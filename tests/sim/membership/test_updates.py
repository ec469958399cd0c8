"""Metadata of members, on simulated time."""

from crdtpubsub.sim import World
from tests.sim.helpers import member_changes, metadata


# T11 of Phoenix.Tracker
def test_update_is_reported_without_a_leave() -> None:
    world = World(11, nodes=2, settle=True)
    world.join(0, "lobby", "ann", meta=b"\x01")
    world.run_until_quiet()
    member_changes(world, 1)
    world.update(0, "lobby", "ann", b"\x02")
    world.run_until_quiet()
    assert member_changes(world, 1) == [("updated", "ann@0")]


# T12 of Phoenix.Tracker
def test_update_changes_one_channel_only() -> None:
    world = World(12, nodes=2, settle=True)
    for channel in ("one", "two"):
        world.join(0, channel, "ann", meta=b"\x01")
    world.run_until_quiet()
    world.update(0, "one", "ann", b"\x02")
    world.run_until_quiet()
    set_there, owner = world.slots[1].engine.member_set("default"), world.slots[0].node
    metas = {
        channel: set_there.attributes(owner, seq).meta
        for channel in ("one", "two")
        for _, _, seq in world.slots[1].engine.members("default", channel)
    }
    assert metas == {"one": b"\x02", "two": b"\x01"}


# K01 of delta_crdt_ex
def test_metadata_is_visible_locally() -> None:
    world = World(1, nodes=1)
    world.join(0, "map", "a", meta=b"1")
    world.join(0, "map", "b", meta=b"2")
    assert metadata(world, 0) == {"a": b"1", "b": b"2"}


# K04 of delta_crdt_ex
def test_latest_metadata_wins() -> None:
    world = World(4, nodes=3, settle=True)
    for value in (b"1", b"2", b"3"):
        world.join(0, "map", "a", meta=value)
    world.run_until_quiet()
    assert [metadata(world, i) for i in range(3)] == [{"a": b"3"}] * 3


# K09 of delta_crdt_ex
def test_new_node_receives_metadata() -> None:
    """The origin reads it back from a storage; here the other nodes hold it."""
    world = World(9, nodes=3, settle=True)
    world.join(0, "map", "a", meta=b"1")
    world.run_until_quiet()
    late = world.add_node()
    world.run_until_quiet()
    assert metadata(world, late) == {"a": b"1"}
