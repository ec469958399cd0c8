"""`lasting_restored` is logged however new the peers are, but not for a node that only learns."""

import pytest

from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta
from crdtpubsub._protocol.wire.messages import Summary
from crdtpubsub.sim import World
from tests.sim.helpers import QUICK, sent_messages
from tests.sim.worlds.lasting import add, delete, lasting

ABSENT_S = 2 * QUICK.forget_after_s


def copy_of(world, i):
    """Return what a state directory that is written now gives to a node after `ABSENT_S`."""
    deltas = lasting(world, i).store.members.snapshot()
    return [StoredDelta(delta, ABSENT_S, None) for delta in deltas]


def start_with(world, copy):
    i = world.add_node()
    lasting(world, i).store.use_directory()
    list(lasting(world, i).merge_stored(copy, 0.0, 100))
    return i


def warnings(world):
    return [x.kind for slot in world.slots for x in slot.notes if x.kind == "lasting_restored"]


def forget_a_deletion(world, *, keeps_another):
    """Return a stale copy that has the channel."""
    if keeps_another:
        add(world, 0, "kept")
    script = world.add_node()
    add(world, script, "banned")
    world.goodbye(script)
    stale = copy_of(world, 0)
    delete(world, 0, "banned")
    world.run_for(ABSENT_S)
    return stale


def replace_node(world, old, copy=()):
    new = start_with(world, copy)
    world.run_for(2)
    world.goodbye(old)
    return new


@pytest.mark.parametrize("replacements", [0, 1, 3])
@pytest.mark.parametrize("others", ["none", "fetched", "from a directory"])
def test_stale_copy_warns_after_a_rolling_restart(others, replacements):
    world = World(1, 1, config=QUICK, settle=True)
    stale = forget_a_deletion(world, keeps_another=others != "none")
    node = 0
    for _ in range(replacements):
        node = replace_node(
            world, node, copy_of(world, node) if others == "from a directory" else ()
        )
    assert warnings(world) == []
    start_with(world, stale)
    world.run_for(3)
    assert "banned" in world.channels(node)
    assert warnings(world) == ["lasting_restored"]


def test_scope_that_never_had_a_lasting_channel_sends_no_open_time(monkeypatch):
    sent = sent_messages(monkeypatch)
    world = World(1, 2, settle=True)
    world.add_node()
    world.run_for(3)
    assert {record.open_ms for record in sent if isinstance(record, Summary)} == {0}


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_cold_start", [False, True])
def test_nodes_that_start_together_learn_old_channels_without_a_warning(is_cold_start, seed):
    world = World(seed, 2, config=QUICK, settle=True)
    for i in (0, 1):
        add(world, i, f"room-{i}")
    copy = copy_of(world, 0)
    world.run_for(ABSENT_S)
    if is_cold_start:
        for i in (0, 1):
            world.goodbye(i)
        world.run_for(ABSENT_S)
        start_with(world, copy)
    new = [world.add_node() for _ in range(4)]
    world.run_for(10)
    assert {world.channels(i) for i in new} == {("room-0", "room-1")}
    assert warnings(world) == []
