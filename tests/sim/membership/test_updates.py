"""Metadata of members, on simulated time."""

from crdtpubsub.sim import World
from tests.sim.helpers import member_changes, metadata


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
