"""Iterators of clients and subscriptions continue after a timeout, and close on their own."""

import asyncio
from contextlib import aclosing, closing

import pytest

from crdtpubsub import Client, Message, Node, Subscription, SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net


@async_test
async def test_iterator_continues_after_a_timeout() -> None:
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


@pytest.mark.parametrize("kind", ["subscription", "client"])
def test_closing_an_iterator_leaves_the_channels_joined(kind: str) -> None:
    with SyncNode() as node, node.subscribe("room") as messages:
        reader = messages if kind == "subscription" else messages.client

        def delegate():
            yield from reader

        for n in range(4):
            node.publish("room", n)
        for first in delegate():
            assert first.data == 0
            break
        with closing(iter(reader)) as items:
            assert next(items).data == 1
        assert (list(items), node.count("room")) == ([], 1)
        assert [next(reader).data, next(iter(reader)).data] == [2, 3]


@pytest.mark.parametrize("kind", ["subscription", "client"])
@async_test
async def test_closing_an_async_iterator_leaves_the_channels_joined(kind: str) -> None:
    async with Node() as node, node.subscribe("room") as messages:
        reader = messages if kind == "subscription" else messages.client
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
