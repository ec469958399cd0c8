"""`watch_channels` yields the channels, and then the net changes of that list."""

import asyncio
import tracemalloc

import pytest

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
from tests.support.nodes import nodes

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
