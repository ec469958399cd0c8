"""Waiting readers: a message wakes few of them, and none sleeps beside a message."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import Node, SyncNode
from crdtpubsub._api import reading as reading_module
from crdtpubsub._runtime.clients.loops import ReadLoop
from crdtpubsub._runtime.clients.mailbox import Mailbox
from crdtpubsub._util.concurrency.bell import QueueBell
from tests.support.coroutines import async_test
from tests.support.internals import core_of, mailbox_of, runtime_of
from tests.support.nodes import WAIT_S, in_a_child, nodes, until, wait_until

pytestmark = pytest.mark.net

READERS = 50
MESSAGES = 20


async def iterate(messages, got):
    async for message in messages:
        got(message.data)


async def get(messages, got):
    while True:
        got((await messages.get()).data)


async def get_many(messages, got):
    while True:
        for message in await messages.get_many(timeout=WAIT_S):
            got(message.data)


async def handle(messages, got):
    await messages.handle(lambda batch: [got(message.data) for message in batch])


each_read = pytest.mark.parametrize("read", [iterate, get, get_many, handle])
each_queue = pytest.mark.parametrize("options", [{}, {"queue": "workers", "prefetch": 0}], ids=str)


def sleepers(messages):
    return len(mailbox_of(messages.client).bell.wakers)


@asynccontextmanager
async def reading(messages, readers):
    expected = sleepers(messages) + len(readers)
    tasks = [asyncio.create_task(reader) for reader in readers]
    try:
        await until(lambda: sleepers(messages) == expected)
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@pytest.fixture
def woken(monkeypatch):
    """Gets an entry whenever a reader looks into its queue."""
    reads = []

    def count(name):
        original = getattr(Mailbox, name)

        def counted(*arguments):
            reads.append(name)
            return original(*arguments)

        monkeypatch.setattr(Mailbox, name, counted)

    count("take")
    count("take_many")
    return reads


@each_read
@each_queue
@async_test
async def test_message_wakes_one_task(read, options, woken):
    got = []
    async with Node() as node, node.subscribe("room", **options) as messages:
        async with reading(messages, [read(messages, got.append) for _ in range(READERS)]):
            woken.clear()
            for n in range(MESSAGES):
                await node.publish("room", n)
                await until(lambda: n in got and sleepers(messages) == READERS)  # noqa: B023
            assert got == list(range(MESSAGES))
            assert MESSAGES <= len(woken) <= 5 * MESSAGES  # a task also reads before it sleeps
        assert not sleepers(messages)


@each_queue
def test_burst_reaches_threads_that_stay_busy(options):
    with SyncNode() as node, ThreadPoolExecutor(MESSAGES) as pool:
        messages = node.subscribe("room", **options)
        reads = [pool.submit(messages.get, timeout=2 * WAIT_S) for _ in range(MESSAGES)]
        wait_until(lambda: sleepers(messages) == MESSAGES)
        for n in range(MESSAGES):
            node.publish("room", n)
        assert {read.result(WAIT_S).data for read in reads} == set(range(MESSAGES))


@each_read
@async_test
async def test_close_wakes_every_task(read):
    async with Node() as node, node.subscribe("room") as messages:
        readers = [each(messages, print) for _ in range(10) for each in (read, iterate, handle)]
        async with reading(messages, readers) as tasks:
            await messages.close()
            await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), WAIT_S)
            assert not sleepers(messages)


@each_read
@pytest.mark.parametrize("cancels_first", [False, True])
@async_test
async def test_cancelled_tasks_pass_the_message_on(read, cancels_first):
    got = []
    async with (
        Node() as node,
        node.subscribe("room") as messages,
        reading(messages, [read(messages, got.append) for _ in range(5)]) as tasks,
    ):
        if not cancels_first:
            node.publish_nowait("room", 1)
        for task in tasks[:-1]:
            task.cancel()
        if cancels_first:
            node.publish_nowait("room", 1)
        await until(lambda: got == [1])


@pytest.mark.parametrize("is_closed", [False, True])
@async_test
async def test_tasks_of_a_stopped_loop_hold_up_no_message(is_closed):
    async with Node() as node, node.subscribe("room") as messages:
        loop = asyncio.new_event_loop()
        stopped = [loop.create_task(messages.get()) for _ in range(5)]
        await asyncio.to_thread(loop.run_until_complete, until(lambda: sleepers(messages) == 5))
        for task in stopped:
            task._log_destroy_pending = False  # noqa: SLF001
        if is_closed:
            loop.close()
        async with reading(messages, [messages.get() for _ in range(3)]) as tasks:
            for n in range(3):
                node.publish_nowait("room", n)
            assert len(await asyncio.wait_for(asyncio.gather(*tasks), WAIT_S)) == 3
        loop.close()


@async_test
async def test_polling_a_silent_client_costs_no_memory():
    """A `get` that times out must remove its waker."""
    async with Node() as node:
        client = node.client()
        for _ in range(20):
            with pytest.raises(TimeoutError):
                await client.get(timeout=0.001)
            with pytest.raises(TimeoutError):
                await node.wait_for("room", timeout=0.001)
        assert len(mailbox_of(client).bell) == 0
        assert len(runtime_of(node).bell) == 0


@async_test
async def test_drain_does_not_scan_the_readers_at_each_acknowledgement(monkeypatch):
    checked, is_busy = [], ReadLoop.is_busy

    def counted(loop):
        checked.append(loop)
        return is_busy(loop)

    async def work(messages):
        async for _ in messages:
            await until(lambda: checked)
            for n in range(MESSAGES):
                await node.publish("results", n, confirm=WAIT_S)

    monkeypatch.setattr(ReadLoop, "is_busy", counted)
    async with nodes(2) as (node, other), other.subscribe("results") as results:
        await node.wait_for("results", timeout=WAIT_S)
        messages = await node.subscribe("room")
        async with reading(messages, [work(messages) for _ in range(10 * READERS)]):
            await node.publish("room", 0)
            await node.drain(timeout=WAIT_S)
        assert results.client.pending == MESSAGES
        assert len(checked) < 3 * 10 * READERS  # one scan at the start, and one at the end


# ---------------------------------------------------------------- a loop with a backlog


@pytest.fixture
def clock(monkeypatch):
    """Provide the time that iterations see, as a list with one number."""
    now = [0.0]
    monkeypatch.setattr(reading_module, "monotonic", lambda: now[0])
    return now


@pytest.mark.parametrize("kind", ["client", "subscription"])
@async_test
async def test_loop_with_a_backlog_lets_other_tasks_run_every_20_ms(kind, clock):
    async with Node() as node, node.subscribe("jobs") as jobs:
        for number in range(10):
            await node.publish("jobs", number)
        done, seen_at = [], []
        async for job in jobs if kind == "subscription" else jobs.client:
            done.append(job.data)
            asyncio.get_running_loop().call_soon(lambda: seen_at.append(len(done)))
            clock[0] += 0.007
            if job.data == 9:
                break
        assert (done, sorted({*seen_at})) == ([*range(10)], [3, 6, 9])


# ---------------------------------------------------------------- the bells


def test_failing_waker_does_not_block_other_lines():
    bell, rung = QueueBell(), []
    bell.subscribe(lambda: rung.append(1))
    bell.subscribe(lambda: rung.append(1 // 0))
    bell.subscribe(lambda: rung.append(2))
    with pytest.raises(ZeroDivisionError):
        bell.ring()
    assert (sorted(rung), len(bell)) == ([1, 2], 1)


# ---------------------------------------------------------------- a forked child


def test_close_in_a_forked_child_does_not_wait_for_the_lock_of_the_parent():
    is_held, has_forked = threading.Event(), threading.Event()

    def hold_lock():
        with core_of(node).lock:
            is_held.set()
            has_forked.wait()

    with SyncNode("tcp://127.0.0.1:*") as node, node.subscribe("jobs") as jobs:
        holder = threading.Thread(target=hold_lock)
        holder.start()
        is_held.wait()
        try:
            (raised,) = in_a_child([jobs.close])
        finally:
            has_forked.set()
            holder.join()
    assert "ForkedError" in raised
