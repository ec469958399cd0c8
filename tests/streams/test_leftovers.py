"""The streams of ended blocks have one budget, and never count against a running block."""

from contextlib import AsyncExitStack

import pytest

from crdtpubsub import QueueFullError
from crdtpubsub._runtime.reports import throttle
from crdtpubsub._util.system import monotonic
from tests.streams.helpers import (
    Inspected,
    held,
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
async def test_sole_copies_of_an_ended_keeper_do_not_fill_the_next_one():
    async with new_node() as node, AsyncExitStack() as first:
        await first.enter_async_context(Inspected(node))
        async with new_node() as job:
            await task(job, "copy", ENTRY * 5, keepers=1)
        async with Inspected(node, **room_for(2)) as small:
            await first.aclose()
            await assert_has_room_for(small, ["x", "y"])
            assert await outcome(small.read("copy")) == (ENTRY * 5, "finished")
