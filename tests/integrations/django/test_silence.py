"""Messages for consumers that have just ended are no loss."""

from __future__ import annotations

import asyncio

import pytest
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import channel_layers
from channels.testing import WebsocketCommunicator

from crdtpubsub import Lost, QueueFullError
from crdtpubsub.django import ChannelLayer, inbox, peers
from tests.integrations.django.helpers import HELLO, got, joined, new_layer, swept
from tests.integrations.silence import silent_nodes
from tests.runtime.pairs import pair_of
from tests.support.coroutines import async_test
from tests.support.internals import silence
from tests.support.nodes import WAIT_S, until

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("backend")]


class Chat(AsyncJsonWebsocketConsumer):
    channel_layer_alias = "worker"

    async def connect(self) -> None:
        await self.channel_layer.group_add("room", self.channel_name)
        await self.accept()
        await self.send_json(self.channel_name)

    async def chat_message(self, event) -> None:
        await self.send_json(event["text"])


async def connect(layer: ChannelLayer, monkeypatch) -> tuple[WebsocketCommunicator, str]:
    """Return a browser of that layer, and the channel of its consumer."""
    monkeypatch.setitem(channel_layers.backends, "worker", layer)
    socket = WebsocketCommunicator(Chat.as_asgi(), "/")
    await socket.connect(timeout=WAIT_S)
    return socket, await socket.receive_json_from(timeout=WAIT_S)


async def send_to(layer: ChannelLayer, channel: str) -> None:
    for _ in range(10):
        await layer.send(channel, HELLO)
        await layer.group_send("room", HELLO)


@pytest.mark.parametrize("ending", ["browser", "worker", "drain"])
@async_test
async def test_messages_for_a_consumer_that_ends_cause_no_report(
    ending, caplog, later, monkeypatch
):
    async with silent_nodes(3, caplog) as made:
        sender, worker, other = (new_layer(node=node) for node in made)
        stays = await joined(other, "room")
        socket, channel = await connect(worker, monkeypatch)
        await sender.send(channel, HELLO)
        assert await socket.receive_json_from(timeout=WAIT_S) == "hello"

        async def end() -> None:
            await socket.disconnect(timeout=WAIT_S)
            await sender.send(channel, HELLO)  # it stays unread
            if ending == "browser":
                later(inbox.GONE_S)
                await swept(worker)
            else:
                await (made[1].close() if ending == "worker" else made[1].drain())

        await asyncio.gather(send_to(sender, channel), end())
        await send_to(sender, channel)
        await sender.group_discard("room", channel)
        assert [await got(other, stays) for _ in range(20)] == [HELLO] * 20


@async_test
async def test_held_message_for_a_consumer_that_has_ended_causes_no_report(
    caplog, later, monkeypatch
):
    """To a hidden process, the layer sends without `confirm=`, and in the default scope."""
    async with pair_of("node") as pair:
        events = pair.here.events()
        sender, worker = new_layer(node=pair.here), new_layer(node=pair.there)
        stays = await joined(worker, "lobby")
        socket, channel = await connect(worker, monkeypatch)
        await sender.send(channel, HELLO)
        await socket.disconnect(timeout=WAIT_S)
        later(inbox.GONE_S)
        await swept(worker)
        await pair.cut()
        silence(pair.here, pair.peer)
        await sender.send(channel, HELLO)
        await sender.send(stays, HELLO)
        pair.line.mend()
        assert await got(worker, stays) == HELLO
        await pair.here.flush(timeout=WAIT_S)
    assert [event async for event in events if isinstance(event, Lost)] == []
    assert "closed or left" not in caplog.text


@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.parametrize("ending", ["own consumer", "worker"])
@async_test
async def test_send_to_a_consumer_that_is_known_to_have_ended_causes_no_report(
    ending, is_confirmed, caplog, later, monkeypatch
):
    async def refuse(*_args, **_options):
        raise QueueFullError("the layer then sends without confirm=")

    async with silent_nodes(3, caplog) as made:
        sender, worker, other = (new_layer(node=node) for node in made)
        stays = await joined(other, "room")
        owner = worker if ending == "worker" else sender
        socket, channel = await connect(owner, monkeypatch)
        await sender.send(stays, HELLO)
        await socket.disconnect(timeout=WAIT_S)
        later(inbox.GONE_S)
        await swept(owner)
        await made[1].close()
        await until(lambda: len(made[0].peers()) == 1)
        if not is_confirmed:
            monkeypatch.setattr(peers, "confirm_or_hold", refuse)
        await sender.send(channel, HELLO)
