"""What a node keeps for its watches, and what they cost its writes."""

import asyncio
import gc
import inspect
from functools import partial
from itertools import count, product

import pytest

from crdtpubsub import ChannelChange, ClosedError, Node, Snapshot, StorageError
from crdtpubsub._api.for_integrations import without_first_wait
from crdtpubsub._api.watch import WatchReader
from crdtpubsub._runtime.clients import channel_lists, watchers
from crdtpubsub._runtime.clients.watchers import CHANGES_MAX
from crdtpubsub._runtime.storage.stored_scope import StoredScope
from tests.contract.membership.helpers import added, assert_no_change, begun, removed, started
from tests.contract.watching import read
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.internals import core_of, reader_of
from tests.support.interrupts import interrupted
from tests.support.nodes import PATIENT, WAIT_S, at_once, nodes
from tests.support.steps import steps

pytestmark = pytest.mark.net


@async_test
async def test_closed_and_collected_watches_cost_nothing():
    async with nodes(1) as [node]:
        watchers = core_of(node).watchers
        kept, dropped, closed = node.watch("room"), node.watch("room"), node.watch()
        await begun(node.watch_channels())
        for watch in (kept, dropped, closed):
            await read(watch)
        closed.close()
        with pytest.raises(StopAsyncIteration):
            await anext(closed)
        del dropped, watch
        gc.collect()
        ann = node.client("ann")
        await ann.join("room")
        assert len(watchers) == 1
        del kept
        gc.collect()
        await ann.leave("room")
        assert len(watchers) == 0
        assert not watchers.any


@async_test
async def test_watch_queues_no_declaration_and_nothing_after_an_overflow():
    async with Node() as node:
        watch, ann = await begun(node.watch()), node.client()
        await node.add_channel("room")
        assert not reader_of(watch).feed
        for number in range(CHANGES_MAX + 1):
            await ann.join("room", meta=number)
        assert not core_of(node).watchers.any


@async_test
async def test_changes_that_give_no_item_do_not_extend_the_timeout(monkeypatch):
    async with nodes(1) as (node,):
        watch = node.watch()
        assert await watch.get() == Snapshot(())
        advance = WatchReader.advance

        def advance_and_join(reader):
            item = advance(reader)
            at_once(node.client().join("room", visible=False))
            return item

        monkeypatch.setattr(WatchReader, "advance", advance_and_join)
        reading = asyncio.create_task(watch.get(timeout=0.01))
        await asyncio.wait([reading], timeout=WAIT_S)
        assert isinstance(reading.exception(), TimeoutError)


# ---------------------------------------------------------------- lists of channels


@async_test
async def test_declarations_that_arrive_in_bulk_are_added():
    async with nodes(2, config=PATIENT) as (here, there):
        scope = there.scope("side")
        names = [f"room-{number:03}" for number in range(100)]
        for name in names:
            await scope.add_channel(name)
        with io_thread_busy(there):  # so the first item cannot wait for these channels
            watch = await begun(without_first_wait(here.scope("side")).watch_channels())
        await here.converged(timeout=WAIT_S)
        assert await watch.get(timeout=0) == added(*names)


@pytest.mark.parametrize("lookups_max", [1, 100])
@async_test
async def test_closing_the_scope_removes_all_channels(lookups_max, monkeypatch):
    monkeypatch.setattr(channel_lists, "LOOKUPS_MAX", lookups_max)
    async with nodes(1) as (node,):
        scope = node.scope("side")
        await scope.add_channel("declared")
        await scope.add_channel("lasting", outlives_node=True)
        await scope.client().join("joined")
        watch = await begun(scope.watch_channels())
        reading = await started(read(watch))
        await scope.close()
        assert await reading == removed("declared", "joined", "lasting")
        with pytest.raises(ClosedError):
            await anext(scope.watch_channels())


@async_test
async def test_slow_reader_gets_the_net_change_from_a_bounded_log(monkeypatch):
    monkeypatch.setattr(channel_lists, "LOG_MAX", 8)
    async with nodes(1) as (node,):
        client = node.client()
        await client.join("0")
        watch = await begun(node.watch_channels())
        for first, last in [(0, 3), (3, 50)]:  # within the limit, and beyond it
            for number in range(first, last):
                await client.join(str(number + 1))
                await client.leave(str(number))
            versions = [x for x in gc.get_objects() if type(x) is channel_lists.Version]
            assert max(len(version.log) for version in versions) <= 9
            assert await watch.get(timeout=0) == ChannelChange((str(last),), (str(first),))
        await client.leave("50")
        await client.join("50")
        await assert_no_change(watch)
        assert node.stats().counters["watch_resyncs"] == 0


@async_test
async def test_channels_of_a_repeated_load_wake_the_reader(tmp_path, monkeypatch):
    async with nodes(1, state_dir=tmp_path) as (node,):
        await node.scope("side").add_channel("stored", outlives_node=True)
    async with nodes(1, state_dir=tmp_path) as (node,):
        may_load = asyncio.Event()
        load = StoredScope.load

        def load_late(stored):
            if not may_load.is_set():
                raise StorageError(path="", reason="a test", advice="")
            return load(stored)

        monkeypatch.setattr(StoredScope, "load", load_late)
        reading = await started(read(await begun(node.scope("side").watch_channels())))
        may_load.set()
        assert await reading == added("stored")


@async_test
async def test_watch_equals_the_list_after_an_interrupted_write():
    async with nodes(1) as (node,):
        client = node.client()
        watch = await begun(node.watch_channels())
        listed = set()
        for point in count():
            joining = client.join(str(point), wait=False)
            was_interrupted = interrupted(point, lambda: at_once(joining))  # noqa: B023
            joining.close()
            await node.add_channel(f"after-{point}")
            listed.update((await watch.get(timeout=0)).added)
            assert listed == set(node.channels())
            if not was_interrupted:
                break
        assert node.stats().counters["recovered"]


@async_test
async def test_interrupt_while_an_item_is_built_loses_no_change(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    async with nodes(1) as (node,):
        watch = await begun(node.watch_channels())
        await node.add_channel("room")
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr("crdtpubsub._api.channel_watch.ChannelChange", interrupt)
            await anext(watch)
        assert await watch.get(timeout=0) == added("room")


WATCHES = {
    "one prefix": lambda node, _: node.watch_channels("room-"),
    "no prefix": lambda node, _: node.watch_channels(),
    "own prefixes": lambda node, number: node.watch_channels(f"room-{number:03}"),
    "own scopes": lambda node, number: node.scope(f"side-{number}").watch_channels(),
}


def is_step_for_watches():
    """The other steps of a write vary with its timers, and with the number of scopes."""
    counted_frame = inspect.currentframe().f_back.f_back
    return counted_frame.f_code.co_filename in (watchers.__file__, channel_lists.__file__)


async def costs_of_keeping_the_list(create_watch, watch_count):
    async with nodes(1, state_dir=None) as (node,):
        rooms = [f"room-000-{number}" for number in range(5)]
        host = node.client()
        guest = node.client()
        await node.join_many([(room, host) for room in rooms])
        watches = [await begun(create_watch(node, number)) for number in range(watch_count)]
        writes = [
            guest.join(rooms[0]),
            guest.leave(rooms[0]),
            guest.join("room-000-hidden", visible=False),
            node.join_many([(room, guest) for room in rooms]),
            node.add_channel(rooms[0]),
            node.add_channel(rooms[1], outlives_node=True),
        ]
        costs = [steps(partial(at_once, write), is_step_for_watches) for write in writes]
        assert not any(reader_of(watch).ready for watch in watches)
        return costs


@pytest.mark.parametrize(("kind", "lookups_max"), [*product(WATCHES, [100]), ("own prefixes", 1)])
@async_test
async def test_write_that_changes_no_list_costs_the_same_beside_many_watches(
    kind, lookups_max, monkeypatch
):
    monkeypatch.setattr(channel_lists, "LOOKUPS_MAX", lookups_max)
    few = await costs_of_keeping_the_list(WATCHES[kind], 1)
    many = await costs_of_keeping_the_list(WATCHES[kind], 50)
    assert all(few)
    assert many == few


async def costs_of_one_channel(room_count):
    async with nodes(1, state_dir=None) as (node,):
        client = node.client()
        await node.join_many([(f"room-{n}", client) for n in range(room_count)])
        for number in range(room_count):
            await node.add_channel(f"room-lasting-{number}", outlives_node=True)
        watch = await begun(node.watch_channels("room-"))

        def cost(write, expected):
            def write_and_read():
                at_once(write)
                assert at_once(anext(watch)) == expected

            with io_thread_busy(node):  # its timers decide whether a write is pushed at once
                return steps(write_and_read)

        return [
            cost(client.join("room-x"), added("room-x")),
            cost(client.leave("room-x"), removed("room-x")),
            cost(node.add_channel("room-x"), added("room-x")),
            cost(node.del_channel("room-x"), removed("room-x")),
            cost(node.add_channel("room-x", outlives_node=True), added("room-x")),
            cost(node.del_channel("room-x"), removed("room-x")),
        ]


@async_test
async def test_one_change_costs_the_same_on_a_large_site(monkeypatch):
    # `names` copies all names in C, which takes few interpreter steps.
    snapshots = []
    names = channel_lists.Version.names

    def counted_names(version):
        snapshots.append(version)
        return names(version)

    monkeypatch.setattr(channel_lists.Version, "names", counted_names)
    small = await costs_of_one_channel(10)
    large = await costs_of_one_channel(3000)
    assert len(snapshots) == 4  # each first item compares two versions
    for small_cost, large_cost in zip(small, large, strict=True):
        assert large_cost < small_cost + 1500  # half a step for each room; timers add up to 600
