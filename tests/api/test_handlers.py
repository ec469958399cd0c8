"""`handle` of a subscription or client: the event loop calls a function, and wakes no task."""

import asyncio
import contextvars
import threading
from typing import Any

import pytest

from crdtpubsub import Exit, Message, Node, SyncNode
from tests.contract.helpers import data_of
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until, wait_until

pytestmark = pytest.mark.net


@async_test
async def test_handlers_run_in_order_in_their_own_loop_and_context() -> None:
    who = contextvars.ContextVar("who", default=-1)
    received: list[list[int]] = [[] for _ in range(20)]
    here = threading.get_ident()

    async with nodes(2) as [node, other]:

        async def receive(number: int) -> None:
            who.set(number)

            def note(messages: list[Message]) -> None:
                assert (threading.get_ident(), who.get()) == (here, number)
                received[number] += data_of(messages)

            await node.subscribe("room").handle(note)

        tasks = [asyncio.create_task(receive(number)) for number in range(20)]
        await other.wait_for("room", 20, timeout=WAIT_S)
        for n in range(300):
            (node if n < 150 else other).publish_nowait("room", n)
            if n % 10 == 9:
                await asyncio.sleep(0)
            if n == 149:
                await until(lambda: all(len(row) == 150 for row in received))
        await until(lambda: all(len(row) == 300 for row in received))
        assert received == [list(range(300))] * 20
        assert not any(task.done() for task in tasks)
    await asyncio.wait_for(asyncio.gather(*tasks), WAIT_S)  # closed: they are at their end


@async_test
async def test_exception_in_a_handler_ends_only_that_handler() -> None:
    async with Node() as node:
        one, two = await node.subscribe("room"), await node.subscribe("room")
        received: list[int] = []

        def fail(messages: list[Message]) -> None:
            if data_of(messages) == [2]:
                raise LookupError("no two")

        tasks = [
            asyncio.create_task(one.handle(fail)),
            asyncio.create_task(two.handle(lambda messages: received.extend(data_of(messages)))),
        ]
        for n in (1, 2):
            node.publish_nowait("room", n)
            await until(lambda n=n: received[-1:] == [n])  # type: ignore[misc]
        with pytest.raises(LookupError, match="no two"):
            await asyncio.wait_for(tasks[0], WAIT_S)
        node.publish_nowait("room", 3)
        await until(lambda: received == [1, 2, 3])
        assert data_of(await one.get_many(timeout=WAIT_S)) == [3]
        assert not one.client.closed


@async_test
async def test_client_handler_gets_messages_and_exits_in_order() -> None:
    async with Node() as node:
        client = node.client("c")
        received: list[object] = []

        def note(items: list[Message | Exit]) -> None:
            received.extend(i if isinstance(i, Exit) else (i.channel, i.data) for i in items)

        task = asyncio.create_task(client.handle(note))
        await asyncio.sleep(0)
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
        await until(lambda: received == expected)
        assert not task.done()
        node.publish_nowait("one", 4)
        await client.close()
        await asyncio.wait_for(task, WAIT_S)
        assert received == [*expected, ("one", 4)]


@async_test
async def test_handler_that_publishes_does_not_starve_its_loop() -> None:
    """A handler that receives its own messages must not occupy the loop."""
    async with Node() as node:
        messages = await node.subscribe("room")
        turns = received = 0

        def again(given: list[Message]) -> None:
            nonlocal received
            received += len(given)
            node.publish_nowait("room", received)

        task = asyncio.create_task(messages.handle(again))
        node.publish_nowait("room", 0)
        while received < 50:
            turns += 1
            await asyncio.sleep(0)
        assert turns >= 10
        task.cancel()


def test_blocking_handle_calls_back_in_the_calling_thread() -> None:
    with SyncNode() as node:
        messages = node.subscribe("room")
        received: list[tuple[int, Any]] = []

        def receive() -> None:
            me = threading.get_ident()
            messages.handle(
                lambda m: received.extend((me - threading.get_ident(), x.data) for x in m)
            )

        thread = threading.Thread(target=receive)
        thread.start()
        for n in range(100):
            node.publish("room", n)
        wait_until(lambda: len(received) == 100)
        messages.close()
        thread.join(WAIT_S)
        assert not thread.is_alive()
        assert received == [(0, n) for n in range(100)]

        client = node.client()
        client.join("room")
        node.publish("room", "last")
        client.close()
        items: list[Message | Exit] = []
        client.handle(items.extend)
        assert [item.data for item in items if isinstance(item, Message)] == ["last"]
