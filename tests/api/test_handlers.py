"""`handle` of a subscription or client: the event loop calls a function, and wakes no task."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from typing import Any

import pytest

from crdtpubsub import ClosedError, Exit, Message, Node, Subscription, SyncNode
from tests.api.helpers import WAIT_S, nodes, until, wait_until
from tests.coroutines import async_test
from tests.internals import mailbox_of

pytestmark = pytest.mark.net


def data_of(messages: list[Message]) -> list[Any]:
    return [message.data for message in messages]


async def asleep(*subscriptions: Subscription) -> None:
    """Wait until each subscription is waiting for a message."""
    await until(lambda: all(len(mailbox_of(s.client).bell) for s in subscriptions))


@async_test
async def test_handlers_run_in_order_in_their_own_loop_and_context() -> None:
    who = contextvars.ContextVar("who", default=-1)
    heard: list[list[int]] = [[] for _ in range(20)]
    here = threading.get_ident()

    async with nodes(2) as [node, other]:

        async def hear(number: int) -> None:
            who.set(number)

            def note(messages: list[Message]) -> None:
                assert (threading.get_ident(), who.get()) == (here, number)
                heard[number] += data_of(messages)

            await node.subscribe("room").handle(note)

        tasks = [asyncio.create_task(hear(number)) for number in range(20)]
        await other.wait_for("room", 20, timeout=WAIT_S)
        for n in range(300):
            (node if n < 150 else other).publish_nowait("room", n)
            if n % 10 == 9:
                await asyncio.sleep(0)
            if n == 149:
                await until(lambda: all(len(row) == 150 for row in heard))
        await until(lambda: all(len(row) == 300 for row in heard))
        assert heard == [list(range(300))] * 20
        assert not any(task.done() for task in tasks)
    await asyncio.wait_for(asyncio.gather(*tasks), WAIT_S)  # closed: they are at their end


@async_test
async def test_handler_is_called_without_waking_a_task() -> None:
    async with Node() as node:
        messages = await node.subscribe("room")
        heard: list[int] = []
        woken = 0

        async def counted() -> None:
            nonlocal woken
            handling = messages.handle(lambda given: heard.extend(data_of(given)))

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
        await until(lambda: heard == [0])
        await asleep(messages)
        before = woken
        for n in range(1, 10):
            node.publish_nowait("room", n)
            await until(lambda n=n: heard[-1] == n)  # type: ignore[misc]
        assert (heard, woken) == (list(range(10)), before)
        await messages.close()
        await asyncio.wait_for(task, WAIT_S)


@async_test
async def test_exception_in_a_handler_ends_only_that_handler() -> None:
    async with Node() as node:
        one, two = await node.subscribe("room"), await node.subscribe("room")
        heard: list[int] = []

        def fail(messages: list[Message]) -> None:
            if data_of(messages) == [2]:
                raise LookupError("no two")

        tasks = [
            asyncio.create_task(one.handle(fail)),
            asyncio.create_task(two.handle(lambda messages: heard.extend(data_of(messages)))),
        ]
        for n in (1, 2):
            node.publish_nowait("room", n)
            await until(lambda n=n: heard[-1:] == [n])  # type: ignore[misc]
        with pytest.raises(LookupError, match="no two"):
            await asyncio.wait_for(tasks[0], WAIT_S)
        node.publish_nowait("room", 3)
        await until(lambda: heard == [1, 2, 3])
        assert data_of(await one.get_many(timeout=WAIT_S)) == [3]
        assert not one.client.closed


@async_test
async def test_cancelled_handler_gets_no_more_and_loses_nothing() -> None:
    """It is cancelled before it waits, while it waits, and with a message on its way."""
    async with Node() as node:
        messages = await node.subscribe("room")
        heard: list[int] = []

        def hear(given: list[Message]) -> None:
            heard.extend(data_of(given))

        for n in range(12):
            task = asyncio.create_task(messages.handle(hear))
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
            if heard[-1:] != [n]:
                heard += data_of(await messages.get_many(timeout=WAIT_S))
        assert heard == list(range(12))
        assert not len(mailbox_of(messages.client).bell)


@async_test
async def test_handler_ends_with_the_last_membership() -> None:
    async with Node() as node:
        messages = await node.subscribe("one", "two")
        heard: list[int] = []
        task = asyncio.create_task(messages.handle(lambda m: heard.extend(data_of(m))))
        await asleep(messages)
        node.publish_nowait("one", 1)
        await node.del_channel("one")
        node.publish_nowait("two", 2)
        await until(lambda: heard == [1, 2])
        assert messages.exits == [Exit("one", "removed")]
        node.publish_nowait("two", 3)
        await node.del_channel("two")
        await asyncio.wait_for(task, WAIT_S)
        assert heard == [1, 2, 3]
        assert messages.exits == [Exit("one", "removed"), Exit("two", "removed")]
        with pytest.raises(ClosedError):
            await messages.get()


@async_test
async def test_client_handler_gets_messages_and_exits_in_order() -> None:
    async with Node() as node:
        client = node.client("c")
        heard: list[object] = []

        def note(items: list[Message | Exit]) -> None:
            heard.extend(i if isinstance(i, Exit) else (i.channel, i.data) for i in items)

        task = asyncio.create_task(client.handle(note))
        await until(lambda: len(mailbox_of(client).bell))
        await client.join("one")
        await client.join("two")
        node.publish_nowait("one", 1)
        await node.del_channel("one")
        node.publish_nowait("two", 2)
        await node.del_channel("two")
        await client.join("one")  # it is open until it is closed
        node.publish_nowait("one", 3)
        removed = [Exit("one", "removed"), Exit("two", "removed")]
        expected = [("one", 1), removed[0], ("two", 2), removed[1], ("one", 3)]
        await until(lambda: heard == expected)
        assert not task.done()
        node.publish_nowait("one", 4)
        await client.close()
        await asyncio.wait_for(task, WAIT_S)
        assert heard == [*expected, ("one", 4)]


@async_test
async def test_a_handler_may_publish_and_its_loop_still_has_its_turn() -> None:
    """A handler that receives its own messages must not occupy the loop."""
    async with Node() as node:
        messages = await node.subscribe("room")
        turns = heard = 0

        def again(given: list[Message]) -> None:
            nonlocal heard
            heard += len(given)
            node.publish_nowait("room", heard)

        task = asyncio.create_task(messages.handle(again))
        node.publish_nowait("room", 0)
        while heard < 50:
            turns += 1
            await asyncio.sleep(0)
        assert turns >= 10
        task.cancel()


def test_blocking_handle_calls_back_in_the_calling_thread() -> None:
    with SyncNode() as node:
        messages = node.subscribe("room")
        heard: list[tuple[int, Any]] = []

        def hear() -> None:
            me = threading.get_ident()
            messages.handle(lambda m: heard.extend((me - threading.get_ident(), x.data) for x in m))

        thread = threading.Thread(target=hear)
        thread.start()
        for n in range(100):
            node.publish("room", n)
        wait_until(lambda: len(heard) == 100)
        messages.close()
        thread.join(WAIT_S)
        assert not thread.is_alive()
        assert heard == [(0, n) for n in range(100)]

        client = node.client()
        client.join("room")
        node.publish("room", "last")
        client.close()
        items: list[Message | Exit] = []
        client.handle(items.extend)
        assert [item.data for item in items if isinstance(item, Message)] == ["last"]
