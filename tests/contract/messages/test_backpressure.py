"""At a full send buffer, callers wait in order and for a bounded time. Other peers do not wait."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from itertools import product

import pytest

from crdtpubsub import Node, Outcome, QueueFullError, SyncNode, UnreachableError
from tests.contract.messages.buffers import (
    COUNT,
    PADDING,
    SMALL,
    behind_a_line,
    call_in_turn,
    flood,
    in_line,
    numbers,
    pair,
)
from tests.contract.messages.helpers import ANY_PORT
from tests.support.coroutines import async_test
from tests.support.faults import shorten_absent_wait, silence
from tests.support.nodes import WAIT_S, joined, message, nothing_before, until

pytestmark = pytest.mark.net


@asynccontextmanager
async def blocking_node(line):
    """The line runs in this event loop, so each call needs a thread."""
    node = SyncNode(ANY_PORT, seeds=[line.endpoint], config=SMALL)
    with ThreadPoolExecutor(COUNT) as threads:
        await asyncio.to_thread(node.start)
        try:
            await asyncio.to_thread(node.met, timeout=WAIT_S)
            await asyncio.to_thread(node.converged, timeout=WAIT_S)
            yield node, lambda *call: asyncio.wrap_future(threads.submit(*call))
        finally:
            line.mend()
            await asyncio.to_thread(node.close)


@async_test
async def test_other_peers_do_not_wait_for_a_full_one():
    async with pair() as (line, here, _, slow), Node(ANY_PORT, seeds=[here.endpoint]) as third:
        fast = await joined(third, "fast", "room")
        await here.wait_for("room", 2, timeout=WAIT_S)
        line.silence()
        calls = await flood(here)
        assert await numbers(fast) == [*range(COUNT)]
        assert not calls[-1].done()
        line.mend()
        assert [receipt.members for receipt in await asyncio.gather(*calls)] == [2] * COUNT
        assert await numbers(slow) == [*range(COUNT)]


@async_test
async def test_cancelled_publish_is_queued_if_there_was_room():
    async with pair() as (line, here, there, _):
        gaps = []
        reader = there.client(on_gap=lambda: gaps.append(1))
        await reader.join("room", wait="all")
        line.silence()
        calls = await flood(here)
        assert not calls[1].done()
        calls[1].cancel()
        calls[-2].cancel()
        await asyncio.wait([calls[1], calls[-2]])
        line.mend()
        await asyncio.wait(calls)
        assert await numbers(reader, COUNT - 2) == [*range(COUNT - 2)]
        assert not gaps
        assert await numbers(reader, 1) == [COUNT - 1]
        assert gaps


@pytest.mark.slow
@async_test
async def test_wait_ends_at_the_timeout_of_the_call_or_at_resume_s():
    async with pair(resume_s=1) as (line, here, there, reader):
        line.silence()
        calls = await flood(here)
        receipt = await here.publish("room", "confirmed", confirm=0.05)
        assert receipt.owners == {there.id: Outcome.REFUSED_LAGGING}
        with pytest.raises((TimeoutError, UnreachableError)):
            await here.request("room", "request", timeout=0.05)
        receipts = await asyncio.gather(*calls)
        assert receipts[-1].owners == {there.id: Outcome.REFUSED_LAGGING}
        line.mend()
        queued = [n for n, receipt in enumerate(receipts) if receipt.members]
        assert await numbers(reader, len(queued)) == queued
        await nothing_before(reader, here)


PAUSED_CALLS = {
    "publish": lambda scope, _: partial(scope.publish, "chat"),
    "key": lambda scope, _: partial(scope.publish, "chat", key=1),
    "send": lambda scope, reader: partial(scope.send, reader.address),
    "confirmed": lambda scope, _: partial(scope.publish, "chat", confirm=60),
}


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize(
    ("kind", "pause"),
    [*product(PAUSED_CALLS, ["hidden"]), ("publish", "stalled"), ("send", "broken link")],
)
@async_test
async def test_burst_waits_through_a_pause(kind, pause, sharded):
    async with pair(publish_stall_s=0.02) as (line, here, there, _):
        scope, gaps = here.scope("app", sharded=sharded), []
        reader = there.scope("app", sharded=sharded).client(on_gap=lambda: gaps.append(1))
        await reader.join("chat", wait="all")
        await scope.wait_for("chat", timeout=WAIT_S)
        await scope.publish("chat", [-1], confirm=WAIT_S)
        await here.converged(timeout=WAIT_S)
        line.silence()
        if pause == "hidden":
            silence(here, there.id)
        burst = asyncio.create_task(call_in_turn(PAUSED_CALLS[kind](scope, reader)))
        await until(lambda: in_line(here))
        if pause == "broken link":
            await line.drop()
        await call_in_turn(partial(here.publish, "no member there"))
        assert not burst.done()
        line.mend()
        await burst
        assert await numbers(reader, COUNT + 1) == [*range(-1, COUNT)]
        assert pause == "hidden" or not gaps  # a peer that was marked as down always gets one


@async_test
async def test_peer_that_stays_down_costs_one_wait(monkeypatch):
    shorten_absent_wait(monkeypatch, 0.5)
    async with pair() as (line, here, there, reader):
        line.silence()
        silence(here, there.id)
        await asyncio.gather(*await flood(here))
        waited = in_line(here)
        await call_in_turn(partial(here.publish, "room"))
        assert in_line(here) == waited
        assert here.stats().counters["outboxes_bytes"] <= SMALL.outbox_bytes_max
        line.mend()
        assert await numbers(reader, 2) == [COUNT - 2, COUNT - 1]


@async_test
async def test_wait_ends_when_the_peer_closes():
    async with pair() as (line, here, there, _):
        line.silence()
        calls = await flood(here)
        await there.close()
        async with asyncio.timeout(WAIT_S):
            receipts = await asyncio.gather(*calls)
        assert receipts[-1].owners[there.id].refused


@async_test
async def test_flush_ignores_a_later_message_that_is_cancelled_in_line():
    async with pair() as (line, here, _, _reader):
        line.silence()
        for data in (PADDING, PADDING, 2 * PADDING):
            here.publish_nowait("room", data)
        flush = asyncio.create_task(here.flush(timeout=WAIT_S))
        later = asyncio.create_task(here.publish("room", PADDING))
        await until(lambda: in_line(here))
        later.cancel()
        await asyncio.wait([later])
        line.mend()
        await flush
        assert here.stats().counters["publications_acknowledged"] == 3


# ---------------------------------------------------------------- replies


def ask_many(node):
    return asyncio.gather(*[node.request("images", n, timeout=30) for n in range(COUNT)])


@pytest.mark.parametrize("awaited", [True, False])
@async_test
async def test_reply_queues_at_once_and_waits_only_if_awaited(awaited):
    async with pair(publish_wait_max_s=0.01) as (line, here, there, _):
        worker = await joined(here, "worker", "images")
        calls = ask_many(there)
        requests = [await message(worker) for _ in range(COUNT)]

        async def work():
            for request in requests:
                result = request.reply([request.data, PADDING])
                assert await result if awaited else result

        line.silence()
        working = asyncio.create_task(work())
        await until(lambda: in_line(here))
        assert working.done() is not awaited
        line.mend()
        await working
        assert [reply.data[0] for reply in await calls] == [*range(COUNT)]


@async_test
async def test_reply_on_a_blocking_node_waits():
    async with behind_a_line() as (line, there), blocking_node(line) as (node, in_thread):
        worker = node.client()
        await in_thread(worker.join, "images")
        await there.wait_for("images", timeout=WAIT_S)
        calls = ask_many(there)
        requests = await in_thread(lambda: [worker.get(timeout=WAIT_S) for _ in range(COUNT)])
        line.silence()
        replies = [in_thread(request.reply, [request.data, PADDING]) for request in requests]
        await until(lambda: in_line(node) > COUNT // 2)
        assert sum(not reply.done() for reply in replies) > COUNT // 2
        line.mend()
        assert all(await asyncio.gather(*replies))
        assert [reply.data[0] for reply in await calls] == [*range(COUNT)]


@async_test
async def test_replies_that_are_not_awaited_are_bounded():
    async with pair(outboxes_bytes_max=17 * 2**20) as (line, here, there, _reader):
        worker = await joined(here, "worker", "images")
        await there.wait_for("images", timeout=WAIT_S)
        calls = asyncio.gather(*[there.request("images", n, timeout=WAIT_S) for n in range(4)])
        *requests, last = [await message(worker) for _ in range(4)]
        line.silence()
        assert all(request.reply(bytes(9 * 2**20)) for request in requests)
        with pytest.raises(QueueFullError, match="await each reply"):
            last.reply(b"")
        line.mend()
        await here.flush(timeout=WAIT_S)
        await last.reply(b"")
        assert [len(reply.data) for reply in await calls] == [9 * 2**20] * 3 + [0]
