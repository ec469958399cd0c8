"""Readers that wait for a mailbox: their wake-ups, cancellation and memory."""

import asyncio
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from crdtpubsub import ClosedError, Exit, Message, Node, Subscription, SyncNode, SyncSubscription
from crdtpubsub._runtime.clients.message import Run
from crdtpubsub._util.concurrency.bell import Bell
from tests.contract.helpers import SENDER, data_of
from tests.support.coroutines import async_test
from tests.support.internals import mailbox_of, runtime_of
from tests.support.nodes import WAIT_S, message, until, wait_until

pytestmark = pytest.mark.net


async def asleep(*subscriptions: Subscription) -> None:
    """Wait until each subscription is waiting for a message."""
    await until(lambda: all(len(mailbox_of(s.client).bell) for s in subscriptions))


@async_test
async def test_handler_is_called_without_waking_a_task() -> None:
    async with Node() as node:
        messages = await node.subscribe("room")
        received: list[int] = []
        woken = 0

        async def counted() -> None:
            nonlocal woken
            handling = messages.handle(lambda given: received.extend(data_of(given)))

            class Counting:
                def __await__(self) -> Any:
                    nonlocal woken
                    waits = handling.__await__()
                    while True:
                        woken += 1
                        try:
                            yield next(waits)
                        except StopIteration:
                            return

            await Counting()

        task = asyncio.create_task(counted())
        node.publish_nowait("room", 0)
        await asyncio.sleep(0)
        await until(lambda: received == [0])
        await asleep(messages)
        before = woken
        for n in range(1, 10):
            node.publish_nowait("room", n)
            await until(lambda n=n: received[-1] == n)  # type: ignore[misc]
        assert (received, woken) == (list(range(10)), before)
        await messages.close()
        await asyncio.wait_for(task, WAIT_S)


@async_test
async def test_cancelled_handler_gets_no_more_and_loses_nothing() -> None:
    """It is cancelled before it waits, while it waits, and with a message on its way."""
    async with Node() as node:
        messages = await node.subscribe("room")
        received: list[int] = []

        def receive(given: list[Message]) -> None:
            received.extend(data_of(given))

        for n in range(12):
            task = asyncio.create_task(messages.handle(receive))
            if n % 4:
                await asyncio.sleep(0)
            if n % 4 > 1:
                await asleep(messages)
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
        assert not len(mailbox_of(messages.client).bell)


@async_test
async def test_handler_ends_with_the_last_membership() -> None:
    async with Node() as node:
        messages = await node.subscribe("one", "two")
        received: list[int] = []
        task = asyncio.create_task(messages.handle(lambda m: received.extend(data_of(m))))
        await asleep(messages)
        node.publish_nowait("one", 1)
        await node.del_channel("one")
        node.publish_nowait("two", 2)
        await until(lambda: received == [1, 2])
        assert messages.exits == [Exit("one", "removed")]
        node.publish_nowait("two", 3)
        await node.del_channel("two")
        await asyncio.wait_for(task, WAIT_S)
        assert received == [1, 2, 3]
        assert messages.exits == [Exit("one", "removed"), Exit("two", "removed")]
        with pytest.raises(ClosedError):
            await messages.get()


READERS = 3


MESSAGES = 30


@async_test
async def test_tasks_that_share_an_iterator_read_each_message_once() -> None:
    async with Node() as node, node.subscribe("room") as messages:
        items, got = aiter(messages), list[object]()

        async def read() -> None:
            async for item in items:
                got.append(item.data)

        tasks = [asyncio.create_task(read()) for _ in range(READERS)]
        await until(lambda: len(mailbox_of(messages.client).bell) == READERS)
        for n in range(MESSAGES):
            await node.publish("room", n)
        await until(lambda: len(got) == MESSAGES)
        await node.del_channel("room")
        await asyncio.gather(*tasks)
        assert sorted(got, key=str) == sorted(range(MESSAGES), key=str)
        assert messages.exits == [Exit("room", "removed")]
        with pytest.raises(StopAsyncIteration):
            await anext(items)


def test_threads_that_share_an_iterator_read_each_message_once() -> None:
    def read(items: Iterator[Message]) -> list[object]:
        return [message.data for message in items]

    with SyncNode() as node, node.subscribe("room") as messages:
        with ThreadPoolExecutor(READERS) as pool:
            running = [pool.submit(read, iter(messages)) for _ in range(READERS)]
            wait_until(lambda: len(_bell(messages)) == READERS)
            for n in range(MESSAGES):
                node.publish("room", n)
            wait_until(lambda: not messages.client.pending)
            node.del_channel("room")
            got = [data for reading in running for data in reading.result(WAIT_S)]
        assert sorted(got, key=str) == sorted(range(MESSAGES), key=str)
        with pytest.raises(StopIteration):
            next(messages)


class _AlarmError(Exception):
    """The error that a job runner raises inside a job that takes too long."""


def test_iterator_continues_after_a_signal_handler_raised() -> None:
    def raise_alarm(*_: object) -> None:
        raise _AlarmError

    def interrupt() -> None:
        wait_until(lambda: len(_bell(messages)))
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, raise_alarm)
    try:
        with SyncNode() as node, node.subscribe("room") as messages:
            items = iter(messages)
            thread = threading.Thread(target=interrupt)
            thread.start()
            with pytest.raises(_AlarmError):
                next(items)
            thread.join()
            node.publish("room", "after")
            assert next(items).data == "after"
    finally:
        signal.signal(signal.SIGUSR1, before)


def _bell(messages: SyncSubscription) -> Bell:
    return mailbox_of(messages.client).bell


@async_test
async def test_polling_a_silent_client_costs_no_memory() -> None:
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
async def test_reader_in_a_closed_loop_loses_no_message() -> None:
    async with Node() as node:
        client = node.client()
        await client.join("room")

        def wait_and_go() -> None:
            loop = asyncio.new_event_loop()
            getting: Any = loop.create_task(client.get())
            loop.run_until_complete(until(lambda: len(mailbox_of(client).bell) == 1))
            getting._log_destroy_pending = False
            loop.close()

        for n in range(10):
            await asyncio.to_thread(wait_and_go)
            await node.publish("room", n)
            assert (await message(client)).data == n


@pytest.mark.parametrize("sent", [{}, {"trace": "1"}])
def test_messages_of_a_batch_have_separate_headers(sent: dict[str, str]) -> None:
    """With a shared dict, a change to one message's headers would appear in all of them."""
    run = Run("room", SENDER, [b"\x01"] * 3, [sent] * 3 if sent else ())
    first: Any
    first, *others = run.messages()
    first.headers["note"] = "mine"
    assert first.headers == {**sent, "note": "mine"}
    assert [dict(message.headers) for message in others] == [sent, sent]
    assert "note" not in sent
