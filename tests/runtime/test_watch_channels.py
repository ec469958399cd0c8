"""`watch_channels` follows `channels`, and both kinds of watches have `get`."""

import asyncio
import gc
import socket
import sys
import tracemalloc
from functools import partial
from itertools import count

import pytest

from crdtpubsub import ChannelChange, ClosedError, ConfigError, Node, Snapshot, StorageError
from crdtpubsub._api.for_integrations import without_first_wait
from crdtpubsub._api.watch import WatchReader
from crdtpubsub._protocol.engine.replication import silent_peers
from crdtpubsub._runtime.clients import channel_lists, watchers
from crdtpubsub._runtime.storage.stored_scope import StoredScope
from tests.support.adapters import create_node
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy, paused_and_hidden
from tests.support.internals import core_of, reader_of
from tests.support.interrupts import interrupted
from tests.support.nodes import PATIENT, WAIT_S, at_once, local_nodes, nodes, until, until_piped
from tests.support.steps import steps
from tests.support.systems import needs_linux

pytestmark = pytest.mark.net


def added(*names):
    return ChannelChange(added=names, removed=())


def removed(*names):
    return ChannelChange(added=(), removed=names)


async def begun(watch):
    await watch.get(timeout=WAIT_S)
    return watch


async def waiting_read(watch):
    """Return a task that waits for the next item, so that only a wake-up can end it."""
    task = asyncio.create_task(anext(watch))
    await until(lambda: len(reader_of(watch).feed.bell))
    return asyncio.wait_for(task, WAIT_S)


async def assert_no_change(watch):
    with pytest.raises(TimeoutError):
        await watch.get(timeout=0)


@pytest.mark.parametrize("kind", ["node", "blocking node"])
@async_test
async def test_channel_appears_with_its_first_member_and_vanishes_with_its_last(kind):
    async with create_node(kind) as node:
        await node.add_channel("game-b")
        await node.add_channel("game-a")
        await node.add_channel("other")
        assert await anext(node.watch_channels("none")) == added()
        async with node.watch_channels("game-") as watch:
            assert await anext(watch) == added("game-a", "game-b")
            ann, bob = node.client(), node.client()
            await ann.join("game-c")
            assert await anext(watch) == added("game-c")
            await bob.join("game-c")
            await ann.leave("game-c")
            await ann.join("game-d", visible=False)
            await node.scope("side").add_channel("game-e")
            async with await node.subscribe(pattern="game-x.*"):
                await assert_no_change(watch)
            await bob.leave("game-c")
        assert [change async for change in watch] == [removed("game-c")]


@pytest.mark.parametrize("outlives_node", [False, True])
@async_test
async def test_added_and_deleted_channels_wake_the_readers_on_all_nodes(outlives_node):
    async with nodes(2) as (here, there):
        watches = [await begun(node.watch_channels()) for node in (here, there)]
        reads = [await waiting_read(watch) for watch in watches]
        await here.add_channel("room", outlives_node=outlives_node)
        assert await asyncio.gather(*reads) == [added("room")] * 2
        reads = [await waiting_read(watch) for watch in watches]
        await there.del_channel("room")
        assert await asyncio.gather(*reads) == [removed("room")] * 2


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


@async_test
async def test_channels_of_a_peer_follow_its_state():
    async with nodes(2, config=PATIENT) as (here, there):
        await there.add_channel("declared")
        await there.add_channel("lasting", outlives_node=True)
        await there.client().join("joined", wait="all")
        watch = await begun(here.watch_channels())
        with paused_and_hidden(here, there):
            assert await watch.get(timeout=0) == removed("declared", "joined")
        assert await watch.get(timeout=WAIT_S) == added("declared", "joined")
        await there.close()
        listed = {"declared", "joined"}
        while listed:
            listed -= set((await watch.get(timeout=WAIT_S)).removed)
        await here.del_channel("lasting")
        assert await watch.get(timeout=0) == removed("lasting")


@needs_linux("pipes between nodes")
@async_test
async def test_read_has_the_joins_that_are_in_the_pipe():
    async with local_nodes(2) as (here, there):
        await until_piped(there)
        watch = await begun(here.watch_channels("room"))
        read = await waiting_read(watch)
        async with there.subscribe("room-1"):
            assert await read == added("room-1")
            with io_thread_busy(here):
                async with there.subscribe("room-2"):
                    assert await watch.get(timeout=0) == added("room-2")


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
        read = await waiting_read(watch)
        await scope.close()
        assert await read == removed("declared", "joined", "lasting")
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
                (latest,) = reader_of(watch).feed._queue
                assert len(latest.log) <= 8
                assert len(reader_of(watch)._reported.log) <= 9
            assert await watch.get(timeout=0) == ChannelChange((str(last),), (str(first),))
        await client.leave("50")
        await client.join("50")
        await assert_no_change(watch)
        assert node.stats().counters["watch_resyncs"] == 0


@async_test
async def test_sharded_scope_raises_as_channels_does():
    async with nodes(1) as (node,):
        scope = node.scope("side", sharded=True)
        with pytest.raises(ConfigError) as expected:
            scope.channels("a")
        with pytest.raises(ConfigError) as raised:
            scope.watch_channels("a")
        assert str(raised.value) == str(expected.value)


@async_test
async def test_first_item_of_a_new_node_has_the_channels_of_its_peers(monkeypatch):
    monkeypatch.setattr(silent_peers, "SILENT_S", WAIT_S)  # for slow machines
    async with nodes(1) as (old,):
        await old.add_channel("declared")
        await old.client().join("joined")
        for number in range(1000):
            await old.add_channel(f"lasting-{number}", outlives_node=True)
        async with Node("tcp://127.0.0.1:*", seeds=[old.endpoint], wait_for_peers=False) as new:
            assert await anext(new.watch_channels()) == added(*old.channels())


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
        read = await waiting_read(await begun(node.scope("side").watch_channels()))
        may_load.set()
        assert await read == added("stored")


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


@async_test
async def test_declarations_do_not_fill_the_queue_of_a_member_watch():
    async with nodes(1) as (node,):
        watch = await begun(node.watch())
        await node.add_channel("room")
        assert not reader_of(watch).feed


@async_test
async def test_forgotten_watch_costs_nothing():
    async with nodes(1) as (node,):
        await begun(node.watch_channels())
        gc.collect()
        await node.add_channel("room")
        assert not core_of(node).watchers.any
        assert not core_of(node).watchers._lists._tables


@async_test
async def test_watches_of_one_list_begin_read_and_end_independently():
    async with nodes(1) as (node,):
        side = node.scope("side")
        prompt = await begun(node.watch_channels("room"))
        slow = await begun(node.watch_channels("room"))
        wider = await begun(node.watch_channels("r"))
        elsewhere = await begun(side.watch_channels("room"))
        await node.add_channel("room-1")
        await node.add_channel("rest")
        assert await prompt.get(timeout=0) == added("room-1")
        late = node.watch_channels("room")
        assert await late.get(timeout=0) == added("room-1")
        await node.del_channel("room-1")
        prompt.close()
        await node.add_channel("room-2")
        assert [change async for change in prompt] == [removed("room-1")]
        assert await slow.get(timeout=0) == added("room-2")
        assert await late.get(timeout=0) == ChannelChange(("room-2",), ("room-1",))
        assert await wider.get(timeout=0) == added("rest", "room-2")
        await assert_no_change(elsewhere)


@pytest.mark.parametrize("is_closed", [False, True], ids=["collected", "closed"])
@async_test
async def test_new_watch_gets_the_changes_since_the_last_one_ended(is_closed):
    async with nodes(1) as (node,):
        client = node.client()
        for channel in ("a", "b", "c"):
            watch = node.watch_channels()
            assert await watch.get(timeout=WAIT_S) == added(*node.channels())
            if is_closed:
                watch.close()
            del watch
            gc.collect()
            if channel != "b":  # without a change, only the next watch notices the collection
                await client.join(channel)


@async_test
async def test_list_that_another_watch_keeps_does_not_hide_a_closed_scope():
    async with nodes(1) as (node,):
        scope = node.scope("side")
        await scope.add_channel("old")
        watch = await begun(scope.watch_channels())
        unread = scope.watch_channels()
        await scope.close()
        with pytest.raises(ClosedError):
            await unread.get(timeout=WAIT_S)
        reopened = node.scope("side")
        await reopened.add_channel("new")
        assert await reopened.watch_channels().get(timeout=WAIT_S) == added("new")
        assert await watch.get(timeout=0) == ChannelChange(("new",), ("old",))


WATCHES = {
    "one prefix": lambda node, _: node.watch_channels("room-"),
    "no prefix": lambda node, _: node.watch_channels(),
    "own prefixes": lambda node, number: node.watch_channels(f"room-{number:03}"),
    "own scopes": lambda node, number: node.scope(f"side-{number}").watch_channels(),
}


def is_step_for_watches():
    """The other steps of a write vary with its timers, and with the number of scopes."""
    counted_frame = sys._getframe(2)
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


@pytest.mark.parametrize("lookups_max", [1, 100])
@pytest.mark.parametrize("kind", WATCHES)
@async_test
async def test_write_that_changes_no_list_costs_the_same_beside_many_watches(
    kind, lookups_max, monkeypatch
):
    monkeypatch.setattr(channel_lists, "LOOKUPS_MAX", lookups_max)
    few = await costs_of_keeping_the_list(WATCHES[kind], 1)
    many = await costs_of_keeping_the_list(WATCHES[kind], 50)
    assert all(few)
    assert many == few


@async_test
async def test_memory_of_a_watch_depends_neither_on_the_list_nor_on_its_backlog():
    async with nodes(1) as (node,):
        client = node.client()
        await node.join_many([(f"room-{number}", client) for number in range(2000)])
        watches = [await begun(node.watch_channels())]
        tracemalloc.start()
        try:
            watches += [await begun(node.watch_channels()) for _ in range(100)]
            for number in range(200):
                await client.join(f"unread-{number}")
            used_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert used_bytes / len(watches) < 8000  # a set of the names has 130,000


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


# ---------------------------------------------------------------- get


@pytest.mark.parametrize("kind", ["node", "blocking node"])
@pytest.mark.parametrize("method", ["watch", "watch_channels"])
@async_test
async def test_get_times_out_and_the_watch_continues(kind, method):
    async with create_node(kind) as node:
        watch = await begun(getattr(node, method)())
        with pytest.raises(TimeoutError, match=r"no change within 0\.01 s"):
            await watch.get(timeout=0.01)
        await node.client().join("room")
        watch.close()
        assert await watch.get(timeout=0)
        with pytest.raises(ClosedError):
            await watch.get()


@pytest.mark.parametrize("method", ["watch", "watch_channels"])
@async_test
async def test_timeout_includes_the_wait_of_a_new_node(method):
    with socket.create_server(("127.0.0.1", 0)) as seed:
        seeds = [f"tcp://127.0.0.1:{seed.getsockname()[1]}"]
        async with Node("tcp://127.0.0.1:*", seeds=seeds, wait_for_peers=False) as node:
            with pytest.raises(TimeoutError, match="still waiting for the other nodes"):
                await getattr(node, method)().get(timeout=0.01)


@async_test
async def test_timeout_includes_following_a_sharded_channel():
    async with nodes(2, config=PATIENT) as (here, there):
        await there.scope("side", sharded=True).client().join("room")
        scope = here.scope("side", sharded=True)
        await there.synced(timeout=WAIT_S)
        await here.converged(timeout=WAIT_S)
        watch = scope.watch("room")
        with io_thread_busy(there), pytest.raises(TimeoutError, match="incomplete"):
            await watch.get(timeout=0.01)
        assert len((await watch.get(timeout=WAIT_S)).members) == 1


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
