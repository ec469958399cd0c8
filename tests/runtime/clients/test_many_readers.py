"""Many readers of one queue: a message wakes few of them, and none sleeps beside a message."""

import asyncio
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from queue import SimpleQueue
from typing import Any

import pytest

from crdtpubsub import Node, Subscription, SyncNode
from crdtpubsub._runtime.clients.loops import ReadLoop
from crdtpubsub._runtime.clients.mailbox import Mailbox
from crdtpubsub._runtime.clients.message import Exit
from crdtpubsub._util.concurrency.bell import QueueBell
from crdtpubsub._util.concurrency.signals import wait_for_ring
from crdtpubsub._util.concurrency.threads import next_ring
from tests.support.coroutines import async_test
from tests.support.internals import mailbox_of
from tests.support.nodes import WAIT_S, nodes, until, wait_until

pytestmark = pytest.mark.net

READERS = 50
MESSAGES = 20
Read = Callable[[Subscription, Callable[[Any], object]], Coroutine[Any, Any, None]]


async def iterate(messages: Subscription, got: Callable[[Any], object]) -> None:
    async for message in messages:
        got(message.data)


async def get(messages: Subscription, got: Callable[[Any], object]) -> None:
    while True:
        got((await messages.get()).data)


async def get_many(messages: Subscription, got: Callable[[Any], object]) -> None:
    while True:
        for message in await messages.get_many(timeout=WAIT_S):
            got(message.data)


async def handle(messages: Subscription, got: Callable[[Any], object]) -> None:
    await messages.handle(lambda batch: [got(message.data) for message in batch])


each_read = pytest.mark.parametrize("read", [iterate, get, get_many, handle])
each_queue = pytest.mark.parametrize("options", [{}, {"queue": "workers", "prefetch": 0}], ids=str)


def sleepers(messages: Any) -> int:
    return len(mailbox_of(messages.client).bell.wakers)


@asynccontextmanager
async def reading(
    messages: Subscription, readers: list[Coroutine[Any, Any, Any]]
) -> AsyncIterator[list[asyncio.Task[Any]]]:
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
def woken(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Gets an entry whenever a reader looks into its queue."""
    reads = list[object]()

    def count(name: str) -> None:
        original = getattr(Mailbox, name)

        def counted(*arguments: Any) -> Any:
            reads.append(name)
            return original(*arguments)

        monkeypatch.setattr(Mailbox, name, counted)

    count("take")
    count("take_many")
    return reads


@each_read
@each_queue
@async_test
async def test_message_wakes_one_task(read: Read, options: Any, woken: list[object]) -> None:
    got = list[int]()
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
def test_message_wakes_few_threads(options: Any, woken: list[object]) -> None:
    got = SimpleQueue[object]()
    with ThreadPoolExecutor(READERS) as pool, SyncNode() as node:
        messages = node.subscribe("room", **options)
        for _ in range(READERS):
            pool.submit(lambda: [got.put(message.data) for message in messages])
        wait_until(lambda: sleepers(messages) == READERS)
        woken.clear()
        for n in range(MESSAGES):
            node.publish("room", n)
            assert got.get(timeout=WAIT_S) == n
            wait_until(lambda: sleepers(messages) == READERS)
        assert MESSAGES <= len(woken) <= 10 * MESSAGES


@each_queue
@async_test
async def test_burst_reaches_tasks_that_stay_busy(options: Any) -> None:
    async with (
        Node() as node,
        node.subscribe("room", **options) as messages,
        reading(messages, [messages.get() for _ in range(READERS)]) as tasks,
    ):
        for n in range(MESSAGES):
            node.publish_nowait("room", n)
        await until(lambda: sum(task.done() for task in tasks) == MESSAGES)
        assert sleepers(messages) == READERS - MESSAGES


@each_queue
def test_burst_reaches_threads_that_stay_busy(options: Any) -> None:
    with SyncNode() as node, ThreadPoolExecutor(MESSAGES) as pool:
        messages = node.subscribe("room", **options)
        reads = [pool.submit(messages.get, timeout=2 * WAIT_S) for _ in range(MESSAGES)]
        wait_until(lambda: sleepers(messages) == MESSAGES)
        for n in range(MESSAGES):
            node.publish("room", n)
        assert {read.result(WAIT_S).data for read in reads} == set(range(MESSAGES))


@each_read
@async_test
async def test_close_wakes_every_task(read: Read) -> None:
    async with Node() as node, node.subscribe("room") as messages:
        readers = [each(messages, print) for _ in range(10) for each in (read, iterate, handle)]
        async with reading(messages, readers) as tasks:
            await messages.close()
            await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), WAIT_S)
            assert not sleepers(messages)


@each_read
@pytest.mark.parametrize("cancels_first", [False, True])
@async_test
async def test_cancelled_tasks_pass_the_message_on(read: Read, cancels_first: bool) -> None:
    got = list[int]()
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
async def test_tasks_of_a_stopped_loop_hold_up_no_message(is_closed: bool) -> None:
    async with Node() as node, node.subscribe("room") as messages:
        loop = asyncio.new_event_loop()
        stopped: list[Any] = [loop.create_task(messages.get()) for _ in range(5)]
        await asyncio.to_thread(loop.run_until_complete, until(lambda: sleepers(messages) == 5))
        for task in stopped:
            task._log_destroy_pending = False
        if is_closed:
            loop.close()
        async with reading(messages, [messages.get() for _ in range(3)]) as tasks:
            for n in range(3):
                node.publish_nowait("room", n)
            assert len(await asyncio.wait_for(asyncio.gather(*tasks), WAIT_S)) == 3
        loop.close()


def test_signal_handler_in_a_waiting_thread_holds_up_no_message() -> None:
    with SyncNode() as node, ThreadPoolExecutor(3) as pool:
        messages = node.subscribe("room")
        mailbox_of(messages.client).bell.expect_several()

        def read_behind_the_main_thread(*_: object) -> None:
            last = pool.submit(messages.get, timeout=2 * WAIT_S)
            wait_until(lambda: sleepers(messages) == 2)
            node.publish("room", 1)
            assert last.result(WAIT_S).data == 1
            node.publish("room", 2)

        def interrupt() -> None:
            wait_until(lambda: sleepers(messages) == 1)
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

        before = signal.signal(signal.SIGUSR1, read_behind_the_main_thread)
        try:
            pool.submit(interrupt)
            assert messages.get(timeout=WAIT_S).data == 2
        finally:
            signal.signal(signal.SIGUSR1, before)


@async_test
async def test_drain_does_not_scan_the_readers_at_each_acknowledgement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    checked, is_busy = list[ReadLoop](), ReadLoop.is_busy

    def counted(loop: ReadLoop) -> bool:
        checked.append(loop)
        return is_busy(loop)

    async def work(messages: Subscription) -> None:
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


def test_item_that_is_given_back_wakes_a_reader() -> None:
    mailbox, rung = Mailbox(), list[int]()
    mailbox.bell.subscribe(lambda: rung.append(1))
    mailbox.give_back([Exit("room", "removed")])
    assert rung == [1]


def test_failing_waker_does_not_block_other_lines() -> None:
    bell, rung = QueueBell(), list[int]()
    bell.subscribe(lambda: rung.append(1))
    bell.subscribe(lambda: rung.append(1 // 0))
    bell.subscribe(lambda: rung.append(2))
    with pytest.raises(ZeroDivisionError):
        bell.ring()
    assert (sorted(rung), len(bell)) == ([1, 2], 1)


def test_no_item_is_left_among_threads_and_loops() -> None:
    """Each reader takes one item and ends, while others time out all the time."""
    bell, items, stop = QueueBell(), list[int](), threading.Event()

    def ready() -> bool:
        return bool(items)

    def take() -> bool:
        try:
            return bool(items.pop())
        except IndexError:
            return False

    def in_thread() -> None:
        while not take():
            assert next_ring(bell, ready, WAIT_S)

    async def in_task() -> None:
        while not take():
            await wait_for_ring(bell, ready)

    async def in_loop() -> None:
        await asyncio.wait_for(asyncio.gather(in_task(), in_task(), in_task()), WAIT_S)

    def poll() -> None:
        while not stop.is_set():
            next_ring(bell, ready, 1e-4)

    interval_s = sys.getswitchinterval()
    with ThreadPoolExecutor(8) as pool:
        try:
            sys.setswitchinterval(1e-5)
            polling = pool.submit(poll)
            for _ in range(50):
                readers = [pool.submit(in_thread) for _ in range(4)]
                readers += [pool.submit(asyncio.run, in_loop()) for _ in range(2)]
                for burst in (1, 4, 2, 3):
                    items += [1] * burst
                    bell.ring()
                for reader in readers:
                    reader.result()
        finally:
            stop.set()
            sys.setswitchinterval(interval_s)
    polling.result()
    assert (items, len(bell)) == ([], 0)
