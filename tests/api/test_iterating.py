"""Iterators of clients and subscriptions go on after an interruption, and several may share one."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtpubsub import Client, Exit, Message, Node, Subscription, SyncNode, SyncSubscription
from crdtpubsub.runtime import Bell
from tests.api.helpers import WAIT_S, until, wait_until
from tests.coroutines import async_test
from tests.internals import mailbox_of

pytestmark = pytest.mark.net

READERS = 3
MESSAGES = 30


@async_test
async def test_an_iterator_goes_on_after_a_timeout() -> None:
    async with Node() as node, node.subscribe("two") as messages:
        client = node.client()
        await client.join("one")
        readers: dict[str, Client | Subscription] = {"one": client, "two": messages}
        for channel, reader in readers.items():
            items = aiter(reader)
            for n in range(3):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(items), 0.01)
                await node.publish(channel, n)
                item = await asyncio.wait_for(anext(items), WAIT_S)
                assert isinstance(item, Message)
                assert item.data == n


@async_test
async def test_tasks_share_an_iterator_and_each_message_goes_to_one() -> None:
    async with Node() as node, node.subscribe("room") as messages:
        items, got = aiter(messages), list[object]()

        async def read() -> None:
            async for message in items:
                got.append(message.data)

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


def test_threads_share_an_iterator_and_each_message_goes_to_one() -> None:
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


def test_an_iterator_goes_on_after_a_signal_handler_that_raised() -> None:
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


@pytest.mark.parametrize("confirm", [None, WAIT_S])
@pytest.mark.parametrize("verb", ["publish", "send"])
@pytest.mark.parametrize(("count", "size"), [(30, 1_000_000), (1000, 30_000)])
@async_test
async def test_reader_in_the_loop_of_the_publisher_loses_no_burst(
    verb: str, confirm: float | None, count: int, size: int
) -> None:
    async with Node() as node, node.subscribe("room") as messages:

        async def read() -> list[int]:
            return [len(message.data) async for message in messages]

        reading = asyncio.create_task(read())
        to = "room" if verb == "publish" else messages.client.address
        for _ in range(count):
            await getattr(node, verb)(to, bytes(size), confirm=confirm)
        await messages.close()
        assert await reading == [size] * count
