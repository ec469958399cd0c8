"""A request that a node has accepted is answered, or its caller is notified at once."""

import asyncio
import gc
import logging
from contextlib import asynccontextmanager
from functools import partial

import pytest

from crdtpubsub import Client, Message, Node, UnreachableError
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, message, nodes, until

pytestmark = pytest.mark.net

FOR_EVER_S = 3600.0
"""The timeout of requests, which no test may wait for."""

both_places = pytest.mark.parametrize("count", [1, 2], ids=["same node", "other node"])


@asynccontextmanager
async def cluster(count):
    async with nodes(count) as started, asyncio.timeout(3 * WAIT_S):
        yield started[0], started[-1]


def received(worker):
    return worker.pending + worker.dropped


async def ask(caller, worker, data=1):
    """Send a request to the only member of "work", and wait until it is in that member's queue."""
    await caller.wait_for("work", timeout=WAIT_S)
    before = received(worker)
    asking = asyncio.create_task(caller.request("work", data, timeout=FOR_EVER_S))
    await until(lambda: received(worker) > before)
    return asking


async def expire_while_nobody_reads(worker):
    await until(lambda: worker.dropped)


async def push_out(worker):
    for _ in range(2):
        await worker.node.send(worker.address, "news")


async def fail_in_block(worker):
    with pytest.raises(LookupError):
        async with worker:
            raise LookupError
    assert worker.pending == 0


async def close_and_forget(worker):
    await worker.close()


@pytest.mark.parametrize(
    ("count", "discard"),
    [
        (1, expire_while_nobody_reads),
        (2, push_out),
        (2, fail_in_block),
        (1, close_and_forget),
        (2, close_and_forget),
    ],
)
@async_test
async def test_request_that_is_discarded_unread_goes_to_the_next_member(count, discard):
    async with cluster(count) as [caller, node]:
        max_age_s = 0.3 if discard.__name__.startswith("expire") else None
        spare = caller.client()
        worker = node.client(max_pending=2, max_age_s=max_age_s)
        await worker.join("work", wait="all", timeout=WAIT_S)
        asking = asyncio.create_task(caller.request("work", 21, timeout=FOR_EVER_S))
        await asyncio.sleep(0)  # the task picks the only member
        await spare.join("work")
        await until(partial(received, worker))
        await discard(worker)
        del worker
        gc.collect()
        request = await message(spare)
        request.reply(request.data * 2)
        assert (await asking).data == 42


@both_places
@async_test
async def test_discarded_request_without_another_member_fails(count):
    async with cluster(count) as [caller, node]:
        worker = node.client("ann", max_pending=2)
        await worker.join("work")
        asking = await ask(caller, worker)
        await push_out(worker)
        with pytest.raises(UnreachableError, match=r"'ann' on .*: discarded unread") as raised:
            await asking
        assert not isinstance(raised.value, TimeoutError)
        assert node.stats().counters["requests_discarded"] == 1


@pytest.mark.parametrize(("count", "read"), [(1, "get_many"), (2, "get")])
@async_test
async def test_request_that_was_read_and_dropped_is_not_handled_twice(count, read):
    async with cluster(count) as [caller, node]:
        worker = await joined(node, "ann", "work")
        asking = await ask(caller, worker)
        spare = await joined(caller, "bob", "work")
        await getattr(worker, read)()
        with pytest.raises(UnreachableError, match=r"read .*may have been carried out") as raised:
            await asking
        assert isinstance(raised.value, TimeoutError)
        assert spare.pending == 0


@async_test
async def test_failed_task_fails_the_request_that_it_was_handling():
    async def work(node: Node):
        async with node.subscribe("work") as requests:
            async for request in requests:
                request.reply(1 / request.data)

    async with cluster(2) as [caller, node]:
        working = asyncio.create_task(work(node))  # its traceback keeps the request alive
        await caller.wait_for("work", timeout=WAIT_S)
        with pytest.raises(UnreachableError, match="may have been carried out"):
            await caller.request("work", 0, timeout=FOR_EVER_S)
        assert isinstance(working.exception(), ZeroDivisionError)


@pytest.mark.parametrize("handler", ["inline", "task group"])
@async_test
async def test_failed_task_spares_the_requests_that_it_has_handed_over(handler):
    handed_over = asyncio.Queue[Message]()

    async def fail(request: Message):
        raise LookupError(request.data)

    async def work(worker: Client):
        async with worker, asyncio.TaskGroup() as group:
            handed_over.put_nowait(await message(worker))
            if handler == "inline":
                await fail(await message(worker))
            group.create_task(fail(await message(worker)))

    async with cluster(2) as [caller, node]:
        worker = await joined(node, "ann", "work")
        first, second = await ask(caller, worker, 1), await ask(caller, worker, 2)
        working = asyncio.create_task(work(worker))
        with pytest.raises(UnreachableError, match="may have been carried out"):
            await second
        assert handed_over.get_nowait().reply("done")
        assert (await first).data == "done"
        assert isinstance(working.exception(), ExceptionGroup)


# ---------------------------------------------------------------- drain and close


@async_test
async def test_drain_waits_for_the_replies_to_accepted_requests():
    async with cluster(2) as [caller, node]:
        worker = await joined(node, "ann", "work")
        calls = [await ask(caller, worker, n) for n in range(6)]
        assert not node.draining
        draining = asyncio.create_task(node.drain(timeout=FOR_EVER_S))
        await until(lambda: not caller.count("work"))
        for _ in calls:
            await asyncio.wait([draining], timeout=0.03)
            assert (node.draining, node.healthy, draining.done()) == (True, True, False)
            request = await message(worker)
            assert request.reply(request.data * 2)
        await draining
        assert [(await call).data for call in calls] == [0, 2, 4, 6, 8, 10]


@pytest.mark.parametrize("end", ["drain", "close"])
@async_test
async def test_closing_node_returns_unread_requests(end, caplog):
    async with cluster(2) as [caller, node]:
        worker = await joined(node, "ann", "work")
        first, second = await ask(caller, worker, 1), await ask(caller, worker, 2)
        unanswered = await message(worker)
        spare = await joined(caller, "bob", "work")
        with caplog.at_level(logging.WARNING):
            await (node.drain(timeout=0.5) if end == "drain" else node.close())
        assert ("2 received requests are unanswered" in caplog.text) == (end == "drain")
        with pytest.raises(UnreachableError, match="may have been carried out"):
            await first
        returned = await message(spare)
        assert (unanswered.data, returned.data, worker.pending, spare.pending) == (1, 2, 0, 0)
        returned.reply("done")
        assert (await second).data == "done"
