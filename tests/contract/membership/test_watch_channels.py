"""`watch_channels` yields the channels, and then the net changes of that list."""

import asyncio
import gc
import tracemalloc

import pytest

from crdtpubsub import ChannelChange, ClosedError
from tests.contract.membership.helpers import (
    added,
    assert_no_change,
    begun,
    removed,
    started,
    unsharded,
)
from tests.contract.watching import read
from tests.support.adapters import create_node
from tests.support.coroutines import async_test
from tests.support.faults import paused_and_hidden
from tests.support.nodes import PATIENT, WAIT_S, nodes

pytestmark = pytest.mark.net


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


@unsharded
@pytest.mark.parametrize("outlives_node", [False, True])
@async_test
async def test_added_and_deleted_channels_wake_the_readers_on_all_nodes(setup, outlives_node):
    async with setup.scopes(2) as [here, there]:
        watches = [await begun(node.watch_channels()) for node in (here, there)]
        reads = [await started(read(watch)) for watch in watches]
        await here.add_channel("room", outlives_node=outlives_node)
        assert await asyncio.gather(*reads) == [added("room")] * 2
        reads = [await started(read(watch)) for watch in watches]
        await there.del_channel("room")
        assert await asyncio.gather(*reads) == [removed("room")] * 2


@unsharded
@async_test
async def test_channels_of_a_peer_follow_its_state(setup):
    async with setup.scopes(2, config=PATIENT) as (here, there):
        await there.add_channel("declared")
        await there.add_channel("lasting", outlives_node=True)
        await there.client().join("joined", wait="all")
        watch = await begun(here.watch_channels())
        with paused_and_hidden(here, there):
            assert await watch.get(timeout=0) == removed("declared", "joined")
        assert await watch.get(timeout=WAIT_S) == added("declared", "joined")
        await there.node.close()
        listed = {"declared", "joined"}
        while listed:
            listed -= set((await watch.get(timeout=WAIT_S)).removed)
        await here.del_channel("lasting")
        assert await watch.get(timeout=0) == removed("lasting")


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
