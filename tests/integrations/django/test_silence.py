"""Messages for consumers that have just ended are no loss.

`silent_nodes` makes the main assertion: when its block ends, no node has reported anything.
"""

import pytest
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import channel_layers
from channels.testing import WebsocketCommunicator

from crdtpubsub import Lost, QueueFullError
from crdtpubsub.django import inbox, peers
from tests.integrations.django.helpers import HELLO, got, joined, new_layer, swept
from tests.integrations.silence import silent_nodes
from tests.support.coroutines import async_test
from tests.support.faults import silence
from tests.support.nodes import WAIT_S, until
from tests.support.pairs import pair_of

pytestmark = pytest.mark.net


class Chat(AsyncJsonWebsocketConsumer):
    channel_layer_alias = "worker"

    async def connect(self):
        await self.channel_layer.group_add("room", self.channel_name)
        await self.accept()
        await self.send_json(self.channel_name)

    async def chat_message(self, event):
        await self.send_json(event["text"])


async def connect(layer, monkeypatch):
    """Return a browser of that layer, and the channel of its consumer."""
    monkeypatch.setitem(channel_layers.backends, "worker", layer)
    socket = WebsocketCommunicator(Chat.as_asgi(), "/")
    await socket.connect(timeout=WAIT_S)
    return socket, await socket.receive_json_from(timeout=WAIT_S)


async def close_ended_inboxes(later):
    """Advance the clock until the layer regards its ended consumers as gone, and let it sweep."""
    later(inbox.GONE_S)
    await swept()


@async_test
async def test_held_message_for_a_consumer_that_has_ended_causes_no_report(
    caplog, later, monkeypatch
):
    """To a hidden process, the layer sends without `confirm=`, and in the default scope."""
    async with pair_of("node") as pair:
        events = pair.here.events()
        sender, worker = new_layer(node=pair.here), new_layer(node=pair.there)
        bystander = await joined(worker, "lobby")
        socket, channel = await connect(worker, monkeypatch)
        await sender.send(channel, HELLO)
        await socket.disconnect(timeout=WAIT_S)
        await close_ended_inboxes(later)

        await pair.cut()
        silence(pair.here, pair.peer)
        await sender.send(channel, HELLO)
        await sender.send(bystander, HELLO)

        pair.line.mend()
        assert await got(worker, bystander) == HELLO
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
        """Make the layer fall back to a send without `confirm=`."""
        raise QueueFullError("refused by the test")

    async with silent_nodes(3, caplog) as nodes:
        sender, worker, other = (new_layer(node=node) for node in nodes)
        sender_node, worker_node, _ = nodes
        bystander = await joined(other, "room")
        owner = worker if ending == "worker" else sender
        socket, channel = await connect(owner, monkeypatch)
        await sender.send(bystander, HELLO)
        await socket.disconnect(timeout=WAIT_S)
        await close_ended_inboxes(later)
        await worker_node.close()
        await until(lambda: len(sender_node.peers()) == 1)
        if not is_confirmed:
            monkeypatch.setattr(peers, "confirm_or_hold", refuse)
        await sender.send(channel, HELLO)
