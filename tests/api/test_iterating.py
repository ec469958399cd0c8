"""Iterators of clients and subscriptions continue after a timeout, and lose no burst."""

from __future__ import annotations

import asyncio

import pytest

from crdtpubsub import Client, Message, Node, Subscription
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
