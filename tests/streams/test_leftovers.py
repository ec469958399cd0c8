"""The streams of ended blocks have one budget, and never count against a running block."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from crdtpubsub import QueueFullError, SyncNode
from crdtpubsub._runtime.reports import throttle
from crdtpubsub._util.system import monotonic
from crdtpubsub.streams import SyncStreams
from tests.streams.helpers import (
    Inspected,
    cluster,
    held,
    meet,
    new_node,
    outcome,
    task,
    until,
    write,
)
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net

ENTRY = [bytes(10_000)]
STREAM_BYTES = 4096 + 64 + 10_003
"""What a stream with `ENTRY` counts."""
DROPPED = "without a copy so far"


def room_for(streams):
    return {"max_bytes": streams * STREAM_BYTES}


async def assert_has_room_for(block, names):
    for name in names:
        await write(block, name, ENTRY)
    with pytest.raises(QueueFullError, match="max_bytes="):
        await write(block, "one more", [])


@pytest.mark.parametrize(
    ("names", "keep_copies"), [(["x", "y"], False), (["large", "x"], True), (["x", "large"], False)]
)
@async_test
async def test_small_block_after_a_large_one_has_its_whole_max_bytes(names, keep_copies):
    async with new_node() as node:
        await task(node, "large", ENTRY * 5)
        async with Inspected(node, keep_copies=keep_copies, **room_for(2)) as small:
            await assert_has_room_for(small, names)
            expected = ENTRY if "large" in names else ENTRY * 5
            assert await outcome(small.read("large")) == (expected, "finished")
        assert held(small).keys() == {"large", *names}


def test_blocking_block_has_its_whole_max_bytes():
    with new_node(SyncNode) as node:
        for name, count in (("large", 5), ("small", 1), ("next", 1)):
            with SyncStreams(node, **room_for(count)) as streams, streams.writer(name) as writer:
                for _ in range(count):
                    writer.append(*ENTRY)


@async_test
async def test_concurrent_blocks_each_have_their_whole_max_bytes():
    async with new_node() as node, AsyncExitStack() as stack:
        await task(node, "before", ENTRY * 5)
        blocks = [await stack.enter_async_context(Inspected(node, **room_for(2))) for _ in range(3)]
        await task(node, "beside", ENTRY * 5)
        for number, block in enumerate(blocks):
            await assert_has_room_for(block, [f"x{number}", f"y{number}"])


@async_test
async def test_blocks_that_end_together_share_one_budget():
    async with new_node() as node:
        async with AsyncExitStack() as stack:
            blocks = [Inspected(node, keep_copies=False, **room_for(2)) for _ in range(4)]
            for number, block in enumerate(blocks):
                await write(await stack.enter_async_context(block), f"s{number}", ENTRY)
            await asyncio.gather(*[block.__aexit__() for block in blocks])
        assert len(held(blocks[0])) == 2


@async_test
async def test_oldest_sole_copies_are_dropped_beyond_the_largest_max_bytes(caplog):
    async with new_node() as node:
        for number, room in enumerate([1, 3, 1]):
            last = await task(node, f"s{number}", ENTRY, **room_for(room))
        assert [*held(last)] == ["s0", "s1", "s2"]
        await task(node, "s0", ENTRY, **room_for(1))  # replaces the earlier one
        assert [*held(last)] == ["s1", "s2", "s0"]
        for number in range(3, 30):
            await task(node, f"s{number}", ENTRY, **room_for(1))
            assert len(held(last)) == 3
        async with Inspected(node) as streams:
            assert await outcome(streams.read("s26", timeout=0)) == ([], "not_found")
            assert await outcome(streams.read("s27")) == (ENTRY, "finished")
        await until(lambda: last.scope.stats().clients == 1 + 3)
    await until(lambda: f"27 stream(s) {DROPPED}" in caplog.text)  # the rest, when the node closes
    first, *_ = [text for text in caplog.messages if DROPPED in text]
    assert f"1 stream(s) {DROPPED}, such as 'stream:s1'" in first
    assert f"max_bytes={3 * STREAM_BYTES}" in first


@async_test
async def test_drops_within_the_rate_limit_are_reported_after_it(caplog, monkeypatch):
    async with new_node() as node:
        for number in range(5):
            await task(node, f"s{number}", ENTRY, **room_for(1))
        monkeypatch.setattr(throttle, "monotonic", lambda: monotonic() + throttle.REPEAT_S)
        await until(lambda: f"4 stream(s) {DROPPED}" in caplog.text)


@async_test
async def test_empty_streams_neither_pile_up_nor_fill_a_later_block():
    async with new_node() as node:
        for number in range(10):
            last = await task(node, f"s{number}", [], max_bytes=2 * 4096)
        assert [*held(last)] == ["s8", "s9"]


@async_test
async def test_streams_with_a_copy_are_dropped_before_an_older_sole_copy(caplog):
    large = ENTRY * 20  # the keepers have no room for it
    budget = {"max_bytes": 4096 + 20 * (STREAM_BYTES - 4096) + 2 * STREAM_BYTES}
    names = [f"s{number}" for number in range(6)]
    async with cluster(2, **room_for(10)) as keepers, new_node() as worker:
        await task(worker, "sole", large, keepers=2, **budget)
        for name in names:
            last = await task(worker, name, ENTRY, keepers=2, **budget)
        assert [*held(last)] == ["sole", "s4", "s5"]
        async with Inspected(worker, keep_copies=False) as reader:
            for streams in (reader, *keepers):
                assert await outcome(streams.read("sole")) == (large, "finished")
                for name in names:
                    assert await outcome(streams.read(name)) == (ENTRY, "finished")
    assert DROPPED not in caplog.text


@async_test
async def test_block_keeps_copies_for_others_beside_leftovers():
    async with new_node() as node:
        await task(node, "large", ENTRY * 5)
        async with Inspected(node, **room_for(2)) as small, new_node() as job:
            await task(job, "copy", ENTRY, keepers=1)
            await job.close()
            assert held(small) == {"large": 6, "copy": 2}
            await assert_has_room_for(small, ["own"])


@async_test
async def test_sole_copies_of_an_ended_keeper_do_not_fill_the_next_one():
    async with new_node() as node, AsyncExitStack() as first:
        await first.enter_async_context(Inspected(node))
        async with new_node() as job:
            await task(job, "copy", ENTRY * 5, keepers=1)
        async with Inspected(node, **room_for(2)) as small:
            await first.aclose()
            await assert_has_room_for(small, ["x", "y"])
            assert await outcome(small.read("copy")) == (ENTRY * 5, "finished")


@async_test
async def test_open_copy_of_an_ended_keeper_is_completed_beside_a_small_block():
    async with new_node() as node, AsyncExitStack() as first:
        large = await first.enter_async_context(Inspected(node))
        async with cluster(1, keep_copies=False) as (job,), Inspected(node, **room_for(2)) as small:
            await meet(job, 1)
            async with job.writer("copy") as writer:
                for _ in range(5):
                    await writer.append(*ENTRY)
                await until(lambda: held(large) == {"copy": 5})
                await first.aclose()
                await writer.append(*ENTRY)
            await until(lambda: held(small) == {"copy": 7})
            await assert_has_room_for(small, ["x", "y"])
