"""Waiting readers: a message wakes few of them, and none sleeps beside a message."""

import asyncio
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from queue import SimpleQueue

import pytest

from crdtpubsub import Exit, Node, SyncNode
from crdtpubsub._api import reading as reading_module
from crdtpubsub._runtime.clients.loops import ReadLoop
from crdtpubsub._runtime.clients.mailbox import Mailbox
from crdtpubsub._util.concurrency.bell import Bell, QueueBell
from crdtpubsub._util.concurrency.signals import wait_for_ring
from crdtpubsub._util.concurrency.threads import next_ring
from tests.contract.helpers import data_of
from tests.support.coroutines import async_test
from tests.support.internals import mailbox_of, runtime_of
from tests.support.nodes import WAIT_S, at_once, nodes, until, wait_until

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
def test_message_wakes_few_threads(options, woken):
    got = SimpleQueue()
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
async def test_burst_reaches_tasks_that_stay_busy(options):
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


def test_signal_handler_in_a_waiting_thread_holds_up_no_message():
    with SyncNode() as node, ThreadPoolExecutor(3) as pool:
        messages = node.subscribe("room")
        mailbox_of(messages.client).bell.expect_several()

        def read_behind_the_main_thread(*_):
            last = pool.submit(messages.get, timeout=2 * WAIT_S)
            wait_until(lambda: sleepers(messages) == 2)
            node.publish("room", 1)
            assert last.result(WAIT_S).data == 1
            node.publish("room", 2)

        def interrupt():
            wait_until(lambda: sleepers(messages) == 1)
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

        before = signal.signal(signal.SIGUSR1, read_behind_the_main_thread)
        try:
            pool.submit(interrupt)
            assert messages.get(timeout=WAIT_S).data == 2
        finally:
            signal.signal(signal.SIGUSR1, before)


def test_iterator_continues_after_a_signal_handler_raised():
    def raise_alarm(*_):
        raise LookupError  # as a job runner interrupts a job that takes too long

    def interrupt():
        wait_until(lambda: sleepers(messages))
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, raise_alarm)
    try:
        with SyncNode() as node, node.subscribe("room") as messages:
            items = iter(messages)
            thread = threading.Thread(target=interrupt)
            thread.start()
            with pytest.raises(LookupError):
                next(items)
            thread.join()
            node.publish("room", "after")
            assert next(items).data == "after"
    finally:
        signal.signal(signal.SIGUSR1, before)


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


def test_item_that_is_given_back_wakes_a_reader():
    mailbox, rung = Mailbox(), []
    mailbox.bell.subscribe(lambda: rung.append(1))
    mailbox.give_back([Exit("room", "removed")])
    assert rung == [1]


# ---------------------------------------------------------------- handlers


@async_test
async def test_handler_is_called_without_waking_its_task():
    received = []
    steps = 0

    class Counting:
        def __await__(self):
            nonlocal steps
            for waiter in handle(messages, received.append).__await__():
                steps += 1
                yield waiter

    async with Node() as node, node.subscribe("room") as messages:
        task = asyncio.ensure_future(Counting())
        await until(lambda: sleepers(messages))
        before = steps
        for number in range(10):
            node.publish_nowait("room", number)
            await until(lambda: number in received)  # noqa: B023
        assert (received, steps) == ([*range(10)], before)
    await asyncio.wait_for(task, WAIT_S)


@async_test
async def test_cancelled_handler_gets_no_more_and_loses_nothing():
    """It is cancelled before it waits, while it waits, and with a message on its way."""
    async with Node() as node:
        messages = await node.subscribe("room")
        received = []

        def receive(given):
            received.extend(data_of(given))

        for n in range(12):
            task = asyncio.create_task(messages.handle(receive))
            if n % 4:
                await asyncio.sleep(0)
            if n % 4 > 1:
                await until(lambda: sleepers(messages))
            if n % 4 == 3:
                node.publish_nowait("room", n)
                task.cancel()
            else:
                task.cancel()
                node.publish_nowait("room", n)
            with pytest.raises(asyncio.CancelledError):
                await task
            if received[-1:] != [n]:
                received += data_of(await messages.get_many(timeout=WAIT_S))
        assert received == list(range(12))
        assert not sleepers(messages)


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


@async_test
async def test_cancelling_a_loop_with_a_backlog_loses_nothing(clock):
    async with Node() as node, node.subscribe("jobs") as jobs:
        for number in range(3):
            await node.publish("jobs", number)

        async def work():
            async for _ in jobs:
                clock[0] += 1
                asyncio.current_task().cancel()

        await asyncio.wait([asyncio.create_task(work())])
        assert [job.data for job in await jobs.get_many()] == [1, 2]


@async_test
async def test_backlog_can_be_read_without_an_event_loop(clock):
    def read_all(items):
        for number in range(3):
            clock[0] += 1
            assert at_once(anext(items)).data == number

    async with Node() as node, node.subscribe("jobs") as jobs:
        for number in range(3):
            await node.publish("jobs", number)
        await asyncio.to_thread(read_all, aiter(jobs))


# ---------------------------------------------------------------- the bells


def test_callback_may_subscribe_again_while_it_is_called():
    bell, rung = Bell(), []

    def waker():
        rung.append(1)
        bell.subscribe(waker)

    bell.subscribe(waker)
    bell.ring()
    assert len(rung) == 1
    bell.ring()
    assert len(rung) == 2


def test_no_ring_is_lost_among_threads():
    bell, rounds, ends_at = Bell(), 1000, time.monotonic() + 5
    given = threading.Semaphore(0)
    stop = threading.Event()

    def ring():
        while not stop.is_set():
            bell.ring()

    ringers = [threading.Thread(target=ring) for _ in range(2)]
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    for ringer in ringers:
        ringer.start()
    try:
        for _ in range(rounds):
            # A fresh function each time, as a waiter has it.
            bell.subscribe(lambda: given.release())  # noqa: PLW0108
            assert given.acquire(timeout=WAIT_S), "never rung"
            if time.monotonic() > ends_at:  # on a busy machine, each round waits for a time slice
                break
    finally:
        stop.set()
        sys.setswitchinterval(interval_s)
        for ringer in ringers:
            ringer.join()
    assert not given.acquire(blocking=False), "rung twice"


def test_failing_waker_does_not_block_other_lines():
    bell, rung = QueueBell(), []
    bell.subscribe(lambda: rung.append(1))
    bell.subscribe(lambda: rung.append(1 // 0))
    bell.subscribe(lambda: rung.append(2))
    with pytest.raises(ZeroDivisionError):
        bell.ring()
    assert (sorted(rung), len(bell)) == ([1, 2], 1)


def test_no_item_is_left_among_threads_and_loops():
    """Each reader takes one item and ends, while others time out all the time."""
    bell, items, stop = QueueBell(), [], threading.Event()

    def ready():
        return bool(items)

    def take():
        try:
            return bool(items.pop())
        except IndexError:
            return False

    def in_thread():
        while not take():
            assert next_ring(bell, ready, WAIT_S)

    async def in_task():
        while not take():
            await wait_for_ring(bell, ready)

    async def in_loop():
        await asyncio.wait_for(asyncio.gather(in_task(), in_task(), in_task()), WAIT_S)

    def poll():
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
