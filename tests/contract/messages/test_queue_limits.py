"""A queue with a limit keeps to it, applies its overflow policy, and counts what it drops."""

import pytest

from crdtpubsub import Node
from tests.contract.helpers import data_of
from tests.contract.messages.helpers import read
from tests.support.coroutines import async_test
from tests.support.nodes import message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_queue_is_limited_in_bytes():
    """A limit of 1,024 messages alone would allow 16 GiB."""
    async with Node() as node:
        client = node.client("c", max_pending_bytes=1_000_000)
        await client.join("room")
        for n in range(10):
            await node.publish("room", bytes([n]) * 300_000)
        assert (client.pending, client.dropped) == (3, 7)
        counters = node.stats().counters
        assert counters["mailbox_dropped"] == 7
        assert 900_000 <= client.pending_bytes == counters["mailbox_bytes"] < 1_000_000
        assert [data[0] for data in await read(client, 3)] == [7, 8, 9]
        assert client.pending_bytes == 0


@pytest.mark.parametrize("reads_at_once", [False, True])
@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_each_queue_of_a_channel_applies_its_own_limit(overflow, reads_at_once):
    """A read right after a local burst bypasses the queue, and must give the same result."""
    async with Node() as node:
        roomy = node.client(max_pending=1000)
        few = node.client(max_pending=10, overflow=overflow)
        small = node.client(max_pending_bytes=5, overflow=overflow)
        clients = roomy, few, small
        for client in clients:
            await client.join("room")
        for number in range(60):
            node.publish_nowait("room", number)
        closes, keeps_newest = overflow == "close", overflow == "drop_oldest"
        if not reads_at_once:
            assert (few.closed, small.closed) == (closes, closes)
        assert [data_of(await client.get_many(timeout=0)) for client in clients] == [
            [*range(60)],
            [*range(50, 60)] if keeps_newest else [*range(10)],
            [*range(55, 60)] if keeps_newest else [*range(5)],
        ]
        assert [client.dropped for client in clients] == ([0, 1, 1] if closes else [0, 50, 55])
        await until(lambda: node.count("room") == (1 if closes else 3))
        assert node.stats().counters["delivered"] == (180 if keeps_newest else 75)


@async_test
async def test_id_of_a_client_closed_by_its_full_queue_is_free_at_once():
    """A new client may take the id before the I/O thread has ended the old memberships."""
    async with nodes(1) as [node]:
        for number in range(50):
            client = node.client("ann", max_pending=1, overflow="close")
            await client.join("room")
            node.publish_nowait("room", number)
            node.publish_nowait("room", number)
            assert client.closed
            again = node.client("ann")
            assert not node.count("room")
            await again.join("room")
            node.publish_nowait("room", number)
            assert (await message(again)).data == number
            assert node.count("room") == 1
            await again.close()
        assert node.stats().counters["mailbox_dropped"] == 50
