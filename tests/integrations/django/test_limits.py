"""What waits for a reader with default settings, and when its channel is freed."""

import asyncio
from time import monotonic

import pytest
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import get_channel_layer
from channels.testing import WebsocketCommunicator

from crdtpubsub.django import ChannelLayer, inbox, peers
from tests.integrations.django.helpers import (
    DAY_S,
    HELLO,
    assert_queue_empty,
    both_layers,
    got,
    joined,
    new_layer,
    node_of,
    numbers,
    server,
    swept,
)
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import PATIENT, WAIT_S, nodes, until

pytestmark = pytest.mark.net

CHUNKS = 250


@pytest.fixture(autouse=True)
def _patient_senders(monkeypatch):
    """A refusal that arrives after the sender has stopped waiting is logged, and not raised."""
    monkeypatch.setattr(peers, "SEND_S", WAIT_S)


async def stream(layer, count=CHUNKS):
    for number in range(count):
        await layer.group_send("room", {"type": "chunk", "number": number})


async def self_named(layer):
    """Return a channel without a `!` in "room", which the calling task reads."""
    await layer.group_add("room", "page")
    await layer.send("page", HELLO)
    assert await layer.receive("page") == HELLO
    return "page"


@both_layers
@pytest.mark.parametrize("is_remote", [False, True])
@async_test
async def test_consumer_gets_every_chunk_however_long_its_receive_runs(is_remote, later, caplog):
    layer = get_channel_layer()
    sender = server(1) if is_remote else layer

    class Chat(AsyncJsonWebsocketConsumer):
        groups = ("room",)

        async def receive_json(self, _):
            await stream(sender)
            await (await node_of(int(is_remote))).flush(timeout=WAIT_S)
            later(DAY_S)
            await swept()

        async def chunk(self, event):
            await self.send_json(event["number"])

    socket = WebsocketCommunicator(Chat.as_asgi(), "/")
    await socket.connect(timeout=WAIT_S)
    await socket.send_json_to("question")
    assert [await socket.receive_json_from(WAIT_S) for _ in range(CHUNKS)] == [*range(CHUNKS)]
    await socket.disconnect(timeout=WAIT_S)
    assert caplog.messages == []


@pytest.mark.parametrize(("is_remote", "is_self_named"), [(False, True), (True, False)])
@async_test
async def test_send_is_refused_at_100_while_a_group_still_delivers(is_remote, is_self_named):
    layer = server(0)
    sender = server(1) if is_remote else layer
    channel = await (self_named(layer) if is_self_named else joined(layer, "room"))
    for number in range(100):
        await sender.send(channel, {"number": number})
    with pytest.raises(layer.ChannelFull):
        await sender.send(channel, HELLO)
    await sender.group_send("room", {"number": 100})
    assert await numbers(layer, channel, 101) == [*range(101)]
    await assert_queue_empty(layer, channel)


@pytest.mark.usefixtures("_only_io_threads_receive")
@async_test
async def test_send_that_is_refused_after_it_has_returned_is_logged(monkeypatch, caplog):
    async with nodes(2, config=PATIENT) as made:
        layer, sender = [ChannelLayer(node=node, capacity=1) for node in made]
        channel = await layer.new_channel()
        await sender.send(channel, HELLO)
        monkeypatch.setattr(peers, "SEND_S", 0.05)
        with io_thread_busy(made[0]):
            await sender.send(channel, HELLO)
        await until(lambda: "a full queue refused 1 message(s)" in caplog.text)
        assert await got(layer, channel) == HELLO
        await assert_queue_empty(layer, channel)


@async_test
async def test_consumer_that_does_not_read_never_slows_its_group(caplog):
    layer = server()
    channel = await joined(layer, "room")
    async with asyncio.timeout(WAIT_S):
        for _ in range(9):
            await layer.group_send("room", {"data": bytes(8_000_000)})
    await layer.send(channel, HELLO)  # delivers the batch that may still be pending
    await swept()
    assert (await node_of()).stats().counters.get("waited_for_reader", 0) == 0
    assert "capacity of 64 MiB" in caplog.text


@pytest.mark.parametrize("is_cancelled", [False, True])
@async_test
async def test_channel_is_freed_soon_after_the_task_that_created_and_read_it(is_cancelled, later):
    layer = server(expiry=DAY_S)

    async def view():
        channel = await joined(layer, "room")
        has_joined.set()
        await got(layer, channel)

    has_joined = asyncio.Event()
    task = asyncio.create_task(view())
    await has_joined.wait()
    if is_cancelled:
        task.cancel()
    else:
        await layer.group_send("room", HELLO)
    await asyncio.wait([task])
    later(inbox.GONE_S)
    await swept()
    assert await layer.group_channels("room") == []


@both_layers
@pytest.mark.parametrize("method", ["group_discard", "group_send"])
@async_test
async def test_loop_of_calls_that_never_wait_lets_other_tasks_run(method):
    layer = new_layer()
    channel = await layer.new_channel()
    argument = channel if method == "group_discard" else HELLO
    for _ in range(3):
        other = asyncio.create_task(asyncio.sleep(0))
        deadline = monotonic() + WAIT_S
        while not other.done():
            await getattr(layer, method)("room", argument)
            assert monotonic() < deadline
