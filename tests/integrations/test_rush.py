"""After a deploy, all browsers reconnect at once. Each gets the next message to its room."""

import asyncio
import gc
import json
from contextlib import AsyncExitStack
from typing import Final

import pytest

pytest.importorskip("websockets", reason="websockets is not installed: pip install -e '.[dev]'")

from websockets.asyncio.client import connect

from crdtpubsub import Node
from crdtpubsub.asgi import Channels
from crdtpubsub.django import ChannelLayer
from tests.integrations.asgi.app import authorize
from tests.integrations.asgi.workers import UVICORN, workers
from tests.support.coroutines import async_test

pytestmark = [
    pytest.mark.net,
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("crdtpubsub_cluster"),
]

BROWSERS: Final = 5000
WAIT_S: Final = 240.0


@pytest.fixture(autouse=True)
def _no_garbage_collection():
    """The publisher shares this process with all browsers, whose objects take 0.8 s to collect.

    The workers would skip a node that is silent for so long, and make their browsers rejoin.
    """
    gc.disable()
    yield
    gc.enable()


async def rush(application, path, visit):
    """Connect all browsers to four workers, and keep them connected until all visits end."""
    command = [application if ":" in part else part for part in UVICORN]
    async with workers(4, command) as started, AsyncExitStack() as stack:
        node = await Node.shared()
        stack.push_async_callback(node.close)

        async def browse(number):
            url = f"ws://127.0.0.1:{started[number % 4].port}{path}?room{number}"
            socket = await connect(url, open_timeout=WAIT_S, ping_interval=None)
            stack.callback(socket.transport.abort)
            await visit(socket, f"room{number}")

        async with asyncio.timeout(WAIT_S), asyncio.TaskGroup() as group:
            for number in range(BROWSERS):
                group.create_task(browse(number))
        assert [peer.state for peer in node.peers()] == ["alive"] * 4


@async_test
async def test_each_django_consumer_gets_its_first_message(monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "tests.integrations.django.settings")
    layer = ChannelLayer()

    async def visit(socket, room):
        await socket.recv()
        await layer.group_send(room, {"type": "said", "text": room})
        assert json.loads(await socket.recv()) == room

    await rush("tests.integrations.django.server:application", "/", visit)


@async_test
async def test_each_browser_gets_the_first_message_to_its_topic():
    channels = Channels(authorize)

    async def visit(socket, room):
        await socket.send(json.dumps(["1", "1", room, "phx_join", {"name": room}]))
        assert json.loads(await socket.recv())[4]["status"] == "ok"
        await channels.publish(room, {"text": room})
        while (frame := json.loads(await socket.recv()))[3].startswith("presence"):
            pass
        assert frame[2:] == [room, "message", {"text": room}]

    await rush("tests.integrations.asgi.app:app", "/socket/websocket", visit)
