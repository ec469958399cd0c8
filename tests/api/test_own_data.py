"""What one subscriber does to its message never reaches another subscriber."""

import asyncio
from uuid import UUID

import pytest

from crdtpubsub import Codec, SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes

pytestmark = pytest.mark.net


async def read(subscription, how, count):
    messages = []
    while len(messages) < count:
        if how == "get":
            messages.append(await subscription.get(timeout=WAIT_S))
        else:
            messages += await subscription.get_many(how, timeout=WAIT_S)
    return messages


@pytest.mark.parametrize("how", ["get", 3, 1000])
@pytest.mark.parametrize("codec", [None, Codec.standard()], ids=["plain", "codec"])
@pytest.mark.parametrize("size", [1, 2], ids=["same node", "other node"])
@async_test
async def test_edits_of_one_subscriber_do_not_reach_the_others(size, codec, how):
    value = UUID(int=7) if codec else 7
    async with nodes(size, codec=codec) as cluster:
        here, there = cluster[0], cluster[-1]
        readers = [await there.subscribe("orders") for _ in range(2)]
        readers.append(await there.subscribe(pattern="orders"))
        for count in (1, 20):
            for options in (
                {},
                {"headers": {"by": "ann"}},
                {"confirm": WAIT_S},
                {"max_age_s": 600},
            ):
                sent = [{"items": [value, number]} for number in range(count)]
                await asyncio.gather(*[here.publish("orders", data, **options) for data in sent])
                for reader in readers:
                    messages = await read(reader, how, count)
                    assert [message.data for message in messages] == sent
                    for message in messages:
                        assert message.headers == options.get("headers", {})
                        message.data["items"].clear()
                        message.headers["seen"] = "yes"
                        assert message.data == {"items": []}


@pytest.mark.parametrize("size", [1, 2], ids=["same node", "other node"])
@async_test
async def test_messages_that_survive_an_overflow_are_not_shared(size):
    async with nodes(size) as cluster:
        here, there = cluster[0], cluster[-1]
        readers = [await there.subscribe("orders", max_pending=5) for _ in range(2)]
        last = await there.subscribe("last")
        for number in range(100):
            await here.publish("orders", [number])
        await here.publish("last", None)
        await last.get(timeout=WAIT_S)
        for reader in readers:
            assert [x.data.pop() for x in await read(reader, 1000, 5)] == [*range(95, 100)]


def test_immutable_data_is_unpacked_once_but_each_reader_can_replace_it():
    with SyncNode() as node, node.subscribe("files") as one, node.subscribe("files") as two:
        node.publish("files", bytes(100_000))
        first = one.get(timeout=WAIT_S)
        blob = first.data
        first.data = None
        assert two.get(timeout=WAIT_S).data is blob


def test_each_read_of_metadata_returns_new_data():
    with SyncNode() as node, node.subscribe("room", meta={"roles": ["guest"]}) as room:
        node.members("room")[0].meta["roles"].append("admin")
        room.client.meta("room")["roles"].append("admin")
        assert node.members("room")[0].meta == room.client.meta("room") == {"roles": ["guest"]}
