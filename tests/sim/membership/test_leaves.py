"""Members that leave or are removed, on simulated time."""

from dataclasses import replace

import pytest

from crdtpubsub._protocol.wire.messages import Deltas
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World
from tests.crdt.strategies import channel_names
from tests.sim.helpers import metadata, sent_messages


# P04 of Erlang's pg
def test_leave_concurrent_with_a_removal() -> None:
    world = World(4, nodes=2, settle=True)
    for n in range(100):
        world.join(0, "g", f"c{n}")
        if n % 2:
            world.leave(0, "g", f"c{n}")
            world.remove(1, "g", world.slots[0].node, f"c{n}")
        else:
            world.remove(1, "g", world.slots[0].node, f"c{n}")
            world.leave(0, "g", f"c{n}")
    world.run_until_quiet()
    assert world.views("g") == {frozenset()}
    assert world.exits("g") == []


# P10 of Erlang's pg; T10 of Phoenix.Tracker
def test_remote_leaves_leave_no_empty_channel() -> None:
    world = World(10, nodes=2, settle=True)
    for order in (("r", "r2"), ("r2", "r")):
        for client in order:
            world.join(1, "g", client)
        world.run_until_quiet()
        assert world.members(0, "g") == {"r@1", "r2@1"}
        for client in order[::-1]:
            world.leave(1, "g", client)
        world.run_until_quiet()
        assert world.channels(0) == ()
        assert channel_names(world.slots[0].engine.member_set("default")) == []


# P23 of Erlang's pg
def test_some_members_leave_and_then_their_node_closes() -> None:
    world = World(23, nodes=2, settle=True)
    for n in range(16):
        world.join(1, "g", f"r{n}")
    for n in range(4):
        world.leave(1, "g", f"r{n}")
    world.run_until_quiet()
    assert len(world.members(0, "g")) == 12
    world.goodbye(1)
    world.run_for(2.0)
    assert world.members(0, "g") == set()
    assert world.states(0).get(1, "left") == "left"


# S06 of Phoenix.Tracker
def test_leaves_arrive_without_a_direct_link() -> None:
    world = World(6, nodes=3, settle=True)
    world.join(0, "lobby", "alice")
    world.join(0, "lobby", "bob")
    world.run_until_quiet()
    world.cut(0, 2)
    world.leave(0, "lobby", "bob")
    world.run_until(lambda: world.members(2, "lobby") == {"alice@0"}, within=60.0)


# K03 of delta_crdt_ex
def test_another_node_removes_many_members() -> None:
    world = World(3, nodes=3, settle=True)
    for n in range(10):
        world.join(0, "map", f"k{n}")
    world.run_until_quiet()
    for n in range(10):
        world.remove(1, "map", world.slots[0].node, f"k{n}")
    world.run_until_quiet()
    assert world.views("map") == {frozenset()}
    assert len(world.exits("map")) == 10


# K05 of delta_crdt_ex
def test_new_join_survives_a_concurrent_removal() -> None:
    """An update of the old membership would lose to the removal."""
    world = World(5, nodes=3, settle=True)
    world.join(0, "map", "a")
    world.run_until_quiet()
    world.partition(0)
    world.leave(0, "map", "a")
    world.join(0, "map", "a", meta=b"2")
    world.remove(1, "map", world.slots[0].node, "a")
    world.heal()
    world.run_until_quiet()
    assert [metadata(world, i) for i in range(3)] == [{"a": b"2"}] * 3


# K13 of delta_crdt_ex
def test_leave_keeps_the_same_client_id_on_another_node() -> None:
    """The origin deletes the key on both sides. Here one client id on two nodes is two members."""
    world = World(13, nodes=3, settle=True)
    world.join(0, "map", "a", meta=b"1")
    world.join(1, "map", "a", meta=b"1")
    world.run_until_quiet()
    world.leave(0, "map", "a")
    world.run_until_quiet()
    assert world.views("map") == {frozenset({"a@1"})}
    world.del_channel(2, "map")  # any node may remove all members that it has seen
    world.run_until_quiet()
    assert world.views("map") == {frozenset()}


def test_removal_over_a_third_node_is_reported_once() -> None:
    """The remover has no link to the owner: a third node forwards the removal."""
    world = World(28, nodes=3, settle=True)
    world.join(0, "room", "ann")
    world.run_until_quiet()
    world.cut(1, 0)
    world.remove(1, "room", world.slots[0].node, "ann")
    world.run_for(20.0)
    assert world.exits("room") == ["ann@0"]
    world.heal()
    world.run_until_quiet()
    assert world.exits("room") == ["ann@0"]


def test_removal_whose_first_message_is_lost_is_reported_once() -> None:
    world = World(28, nodes=2, settle=True)
    world.join(0, "room", "ann")
    world.run_until_quiet()
    world.network.weather = replace(world.network.weather, loss=1.0)
    world.remove(1, "room", world.slots[0].node, "ann")
    world.run_for(0.1)
    world.network.calm()
    world.run_until_quiet()
    assert world.exits("room") == ["ann@0"]


def test_join_and_leave_within_one_batch_are_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(29, nodes=2, config=Config(push_interval_s=0.05), settle=True)
    world.run_for(1.0)
    said = sent_messages(monkeypatch)
    world.join(0, "room", "first")
    world.join(0, "room", "second")  # both go out at once, and this one opens the interval
    world.join(0, "room", "blink")
    world.leave(0, "room", "blink")
    world.run_until_quiet()
    deltas = [d for m in said if isinstance(m, Deltas) for d in m.deltas]
    assert deltas
    assert not any("blink" in clients for d in deltas for clients in d.entries.values())


def test_collected_changes_share_one_push_within_the_interval(monkeypatch) -> None:
    world = World(29, nodes=2, config=Config(push_interval_s=0.05), settle=True)
    world.run_for(1.0)
    world.slots[0].feed(lambda writer: writer.collect_changes(DEFAULT_SCOPE))
    said = sent_messages(monkeypatch)
    for room in ("a", "b", "c"):
        world.join(0, room, "ann")
        world.run_for(0.015)
    world.leave(0, "a", "ann")
    assert not [m for m in said if isinstance(m, Deltas)]
    world.run_for(0.006)  # later changes have not delayed the push
    (push,) = [m for m in said if isinstance(m, Deltas)]
    assert sorted(push.deltas[0].entries) == ["b", "c"]


@pytest.mark.slow
def test_lost_removal_is_found_by_segment_hashes() -> None:
    world = World(30, nodes=1)
    for n in range(4200):
        world.join(0, "room", f"c{n}")
        if n % 100:
            world.leave(0, "room", f"c{n}")
    late = world.add_node()
    world.run_until_quiet()
    world.network.weather = replace(world.network.weather, loss=1.0)
    world.remove(late, "room", world.slots[0].node, "c100")
    world.run_for(0.1)
    world.network.calm()
    world.run_until_quiet()
    assert world.counters()["sums"] > 0
    assert world.exits("room") == ["c100@0"]
