"""Every way to read gets each message once and in order, also after a timeout or a cancellation."""

import asyncio
import contextvars
import random
import threading
from contextlib import aclosing
from functools import partial

import pytest

from crdtpubsub import ClosedError, Exit, Message, Node, SyncNode
from tests.contract.helpers import data_of
from tests.contract.messages.helpers import read
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, in_a_child, joined, nodes, until

pytestmark = pytest.mark.net

clients_and_subscriptions = pytest.mark.parametrize("as_client", [False, True])

# ---------------------------------------------------------------- get and get_many


@async_test
async def test_cancelled_get_loses_nothing():
    async with Node() as node:
        client = node.client()
        await client.join("room")
        rng, got = random.Random(3), []
        for n in range(500):
            getting = asyncio.create_task(client.get())
            for _ in range(rng.randrange(4)):
                await asyncio.sleep(0)
            await node.publish("room", n)
            for _ in range(rng.randrange(4)):
                await asyncio.sleep(0)
            getting.cancel()
            (outcome,) = await asyncio.gather(getting, return_exceptions=True)
            if isinstance(outcome, Message):
                got.append(outcome.data)
        assert got + await read(client, client.pending) == list(range(500))


@async_test
async def test_get_many_returns_messages_and_exits_in_order():
    async with Node() as node:
        client = node.client("c")
        await client.join("room")
        with pytest.raises(TimeoutError):
            await client.get_many(timeout=0.0)
        waiting = asyncio.create_task(client.get_many(2, timeout=WAIT_S))
        await asyncio.sleep(0)
        for n in range(5):
            node.publish_nowait("room", n)
        await node.leave("room", node.members("room")[0])
        assert data_of(await waiting) == [0, 1]
        *rest, last = await client.get_many()
        assert data_of(rest) == [2, 3, 4]
        assert last == Exit("room", "removed")
        assert (client.pending, client.pending_bytes) == (0, 0)
        await client.close()
        with pytest.raises(ClosedError):
            await client.get_many()


# ---------------------------------------------------------------- iterators


@clients_and_subscriptions
@async_test
async def test_iterator_continues_after_a_timeout(as_client):
    async with Node() as node, node.subscribe("room") as messages:
        items = aiter(messages.client if as_client else messages)
        for number in range(3):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(items), 0.01)
            await node.publish("room", number)
            assert (await asyncio.wait_for(anext(items), WAIT_S)).data == number


@clients_and_subscriptions
@async_test
async def test_closing_an_async_iterator_leaves_the_channels_joined(as_client):
    async with Node() as node, node.subscribe("room") as messages:
        reader = messages.client if as_client else messages
        for n in range(3):
            await node.publish("room", n)
        async with aclosing(aiter(reader)) as items:
            async for first in items:
                assert first.data == 0
                break
        assert ([item async for item in items], node.count("room")) == ([], 1)
        assert [(await anext(reader)).data, (await anext(aiter(reader))).data] == [1, 2]


@pytest.mark.parametrize("confirm", [None, WAIT_S])
@pytest.mark.parametrize("verb", ["publish", "send"])
@pytest.mark.parametrize(("count", "size"), [(30, 1_000_000), (1000, 30_000)])
@async_test
async def test_reader_in_the_loop_of_the_publisher_loses_no_burst(verb, confirm, count, size):
    async with Node() as node, node.subscribe("room") as messages:

        async def read_sizes():
            return [len(item.data) async for item in messages]

        reading = asyncio.create_task(read_sizes())
        to = "room" if verb == "publish" else messages.client.address
        for _ in range(count):
            await getattr(node, verb)(to, bytes(size), confirm=confirm)
        await messages.close()
        assert await reading == [size] * count


@pytest.mark.parametrize("shared", [False, True], ids=["own clients", "one client"])
@async_test
async def test_readers_in_several_event_loops_miss_nothing(shared):
    """One loop is the publisher's, which hardly pauses."""

    async def read_all(client):
        return [item.data async for item in client]

    async with Node() as node:
        own = [await joined(node, f"c{n}", "room") for n in range(1 if shared else 4)]
        first, *others = own * 4 if shared else own
        in_threads = [asyncio.to_thread(asyncio.run, read_all(client)) for client in others]
        readers = asyncio.gather(read_all(first), *in_threads)
        for number in range(2000):
            node.publish_nowait("room", number)
            if number % 100 == 0:
                await asyncio.sleep(0)
        await until(lambda: not any(client.pending for client in own))
        await node.close()
        shares = await readers
        assert all(share == sorted(set(share)) for share in shares)
        assert sorted(n for share in shares for n in share) == sorted([*range(2000)] * len(own))


# ---------------------------------------------------------------- handlers


@async_test
async def test_handlers_run_in_order_in_their_own_loop_and_context():
    who = contextvars.ContextVar("who", default=-1)
    received = [[] for _ in range(20)]
    here = threading.get_ident()

    async with nodes(2) as [node, other]:

        async def receive(number):
            who.set(number)

            def note(messages):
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
async def test_exception_in_a_handler_ends_only_that_handler():
    async with Node() as node:
        one, two = await node.subscribe("room"), await node.subscribe("room")
        received = []

        def fail(messages):
            if data_of(messages) == [2]:
                raise LookupError("no two")

        tasks = [
            asyncio.create_task(one.handle(fail)),
            asyncio.create_task(two.handle(lambda messages: received.extend(data_of(messages)))),
        ]
        for n in (1, 2):
            node.publish_nowait("room", n)
            await until(lambda n=n: received[-1:] == [n])
        with pytest.raises(LookupError, match="no two"):
            await asyncio.wait_for(tasks[0], WAIT_S)
        node.publish_nowait("room", 3)
        await until(lambda: received == [1, 2, 3])
        assert data_of(await one.get_many(timeout=WAIT_S)) == [3]
        assert not one.client.closed


@async_test
async def test_client_handler_gets_messages_and_exits_in_order():
    async with Node() as node:
        client = node.client("c")
        received = []

        def note(items):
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


def test_reads_in_a_forked_child_raise_before_they_take_the_lock():
    """A thread of the parent may have held the lock at the fork."""
    with SyncNode() as node, node.subscribe("room", on_gap=lambda: None) as room:
        node.publish("room", "unread")
        reads = [
            call
            for reader in (room, room.client)
            for call in (
                reader.get,
                reader.get_many,
                partial(reader.handle, print),
                partial(next, iter(reader)),
            )
        ]
        assert in_a_child(reads) == ["ForkedError"] * len(reads)
        assert room.get(timeout=WAIT_S).data == "unread"
