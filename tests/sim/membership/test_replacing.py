"""`replace=True` where the new client's node does not know the old one: the newer client stays."""

from collections.abc import Callable
from itertools import product

import pytest

from crdtpubsub._protocol.engine.replication.replacements import CYCLES_MAX
from crdtpubsub.sim import World
from crdtpubsub.sim.process import Process
from tests.sim.helpers import seeds

CHAT = "chat"
SEEDS = seeds(2, nightly=6)


def open_chat(*processes: Process) -> None:
    for process in processes:
        process.feed(lambda writer: writer.open_scope(CHAT))


def connect(process: Process, *channels: str, replace: bool = True) -> None:
    """Open the client `ann`, and let her join."""
    if replace:
        process.engine.replication.commits.replacing["ann"] = process.clock()
    for channel in channels or ("room",):
        process.feed(lambda writer, channel=channel: writer.join(CHAT, channel, "ann"))


def three_nodes(seed: int, old_is_smaller: bool, **options) -> tuple[World, Process, Process]:
    """Return a world, the node of the old client and that of the new one, which lacks the scope."""
    world = World(seed, nodes=3, settle=True, **options)
    old, new = sorted(world.slots[:2], key=lambda p: p.node, reverse=not old_is_smaller)
    open_chat(old, world.slots[2])
    return world, old, new


def exits(process: Process) -> list[tuple[str, bool]]:
    return sorted((exited.channel, exited.replaced) for exited in process.exits)


def remains(world: World, process: Process, channel: str = "room") -> bool:
    return world.views(channel, scope=CHAT) == {frozenset({f"ann@{process.index}"})}


def just_opened(world: World, old: Process, new: Process) -> None:
    open_chat(new)
    connect(new, "room", "hall")


def old_node_hangs(world: World, old: Process, new: Process) -> None:
    world.pause(old.index)
    just_opened(world, old, new)
    world.run_for(2 * CYCLES_MAX)
    world.resume(old.index)


def partitioned(world: World, old: Process, new: Process) -> None:
    world.partition(new.index)
    just_opened(world, old, new)
    world.run_for(10.0)
    world.heal()


@pytest.mark.parametrize("old_is_smaller", [True, False])
@pytest.mark.parametrize("reconnect", [just_opened, old_node_hangs, partitioned])
def test_newer_client_stays_in_all_channels(
    reconnect: Callable[[World, Process, Process], None], old_is_smaller: bool
) -> None:
    for seed in SEEDS:
        world, old, new = three_nodes(seed, old_is_smaller, loss=0.1 * (seed % 2))
        connect(old, "room", "hall")
        world.run_for(5.0)
        reconnect(world, old, new)
        world.run_until(lambda: remains(world, new) and remains(world, new, "hall"), within=60.0)  # noqa: B023
        channels, replaced = zip(*exits(old), strict=True)
        assert (channels, exits(new)) == (("hall", "room"), []), seed
        assert all(replaced) or seed % 2, seed  # a removal can overtake a join that was lost


@pytest.mark.parametrize("old_is_smaller", [True, False])
@pytest.mark.parametrize("late", ["old", "new"])
def test_newer_client_stays_although_an_age_is_read_late(late: str, old_is_smaller: bool) -> None:
    """The age waits for longer than the clients are apart."""
    world, old, new = three_nodes(1, old_is_smaller)
    open_chat(new)
    world.run_for(2.0)
    connect(old)
    old.engine.replication.commits.replacing["ann"] -= (
        0.01  # opened before the other, but joined with it
    )
    connect(new)
    world.run_for(0.00001)
    late_node = old if late == "old" else new
    world.pause(late_node.index)
    world.run_for(1.5)
    world.resume(late_node.index)
    world.run_for(3.0)
    assert remains(world, new)
    assert (exits(old), exits(new)) == ([("room", True)], [])


def test_exactly_one_of_two_simultaneous_clients_stays() -> None:
    for seed, apart_s in product(SEEDS, (0.0, 0.0002)):
        world, first, second = three_nodes(seed, old_is_smaller=apart_s == 0.0)
        open_chat(second)
        world.run_for(2.0)
        connect(first)
        world.run_for(apart_s)
        connect(second)
        world.run_for(3.0)
        assert remains(world, first) or remains(world, second)
        assert exits(first) + exits(second) == [("room", True)]


@pytest.mark.parametrize("old_is_smaller", [True, False])
def test_exit_tells_replaced_from_removed(old_is_smaller: bool) -> None:
    world, old, new = three_nodes(1, old_is_smaller)
    open_chat(new)
    connect(old, "room", "hall")
    world.run_for(2.0)
    new.feed(lambda writer: writer.remove(CHAT, [(old.node, "hall", "ann")]))
    connect(new)
    new.feed(lambda writer: writer.leave(CHAT, "room", "ann"))  # before the next push is due
    world.run_for(0.5)
    assert exits(old) == [("hall", False), ("room", True)]


def test_larger_node_id_wins_if_no_age_arrives() -> None:
    world, large, small = three_nodes(1, old_is_smaller=False)
    world.cut(large.index, small.index)
    connect(large)
    world.run_for(10.0)
    open_chat(small)
    connect(small)
    world.run_until(lambda: remains(world, large), within=3.0 * CYCLES_MAX)
