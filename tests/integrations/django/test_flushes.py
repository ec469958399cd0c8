"""`ChannelLayer.flush` empties all processes, and `PubSubChannelLayer.flush` only its own."""

import asyncio

import pytest

from crdtpubsub import Node
from crdtpubsub.django import ChannelLayer, PubSubChannelLayer
from tests.integrations.django.helpers import (
    HELLO,
    assert_queue_empty,
    both_layers,
    got,
    joined,
    server,
    wait_until_empty,
)
from tests.support.coroutines import async_test
from tests.support.nodes import nodes

pytestmark = pytest.mark.net


async def fill(layer, worker_channel):
    """Return a consumer of "room". It and a worker's channel each have unread messages."""
    consumer = await joined(layer, "room")
    await layer.group_add("room", worker_channel)
    await layer.group_send("room", HELLO)
    await layer.send(consumer, HELLO)
    await layer.send(worker_channel, HELLO)
    return consumer


@both_layers
@async_test
async def test_flush_ends_the_groups_and_messages_of_its_process():
    here, twin, there = server(0), server(0), server(1)
    one, other = await fill(here, "jobs"), await fill(twin, "mail")
    await here.flush()
    assert await here.group_channels("room") == await there.group_channels("room") == []
    for layer, channel in ((here, one), (twin, other), (here, "jobs"), (twin, "mail")):
        await assert_queue_empty(layer, channel)
    await there.group_add("room", one)
    await there.group_send("room", HELLO)
    await there.send(one, {"type": "after"})
    assert [await got(here, one) for _ in range(2)] == [HELLO, {"type": "after"}]
    await here.close_pools()
    await here.close()
    await wait_until_empty(there, "room")


@pytest.mark.parametrize("other_type", [ChannelLayer, PubSubChannelLayer])
@async_test
async def test_flush_empties_consumers_workers_and_senders_of_other_processes(other_type, caplog):
    async with nodes(4) as made:  # the last one has no layer
        here, there, sender = [ChannelLayer(node=made[0]), *[other_type(node=x) for x in made[1:3]]]
        await there.send("jobs", HELLO)
        assert await got(there, "jobs") == HELLO
        consumer = await fill(there, "jobs")
        await sender.send("unread", HELLO)
        await here.flush()
        assert await there.group_channels("room") == []
        for channel in (consumer, "jobs", "unread"):
            await assert_queue_empty(there, channel)
        await there.group_add("room", consumer)
        await here.group_send("room", HELLO)
        assert await got(there, consumer) == HELLO
    assert "flush may have left" not in caplog.text


@async_test
async def test_flush_deletes_the_saved_messages_of_its_own_project_only():
    async with Node() as node:
        for prefix in ("flushed", "other"):
            await ChannelLayer(node=node, prefix=prefix).send("jobs", HELLO)
    flushed, other = server(prefix="flushed"), server(prefix="other")
    consumer = await fill(other, "mail")
    await flushed.flush()
    for channel in ("jobs", "mail", consumer):
        assert await got(other, channel) == HELLO
    reading = asyncio.create_task(flushed.receive("jobs"))
    assert not (await asyncio.wait([reading], timeout=0.5))[0]
    reading.cancel()


@async_test
async def test_flush_of_the_pubsub_layer_spares_other_processes():
    here, there = PubSubChannelLayer(), server(1)
    consumer = await fill(there, "jobs")
    await joined(here, "room")
    await here.flush()
    assert sorted(await there.group_channels("room")) == sorted([consumer, "jobs"])
    await here.group_send("room", HELLO)
    for channel in (consumer, "jobs"):
        assert [await got(there, channel) for _ in range(3)] == [HELLO] * 3
