"""For each API: code that defines `send(number)` for another process, and a receiver."""

import asyncio
import json
from contextlib import contextmanager
from typing import Final

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._api.node import other_shared_nodes
from tests.support.nodes import WAIT_S

SENDERS: Final = {
    "node": """
from crdtpubsub import SyncNode

def send(number):
    SyncNode.shared().publish("events", number)
""",
    "django": """
from asgiref.sync import async_to_sync
from crdtpubsub.django import ChannelLayer

layer = ChannelLayer(secret_key="key")

def send(number):
    async_to_sync(layer.group_send)("events", {"number": number})
""",
    "socketio": """
from crdtpubsub.socketio import Manager

manager = Manager(write_only=True)

def send(number):
    manager.emit("event", number)
""",
}


@contextmanager
def _node():
    with SyncNode.from_env() as node, node.subscribe("events") as events:
        yield node, lambda: events.get(timeout=WAIT_S).data


@contextmanager
def _django():
    pytest.importorskip("channels")
    from crdtpubsub.django import ChannelLayer  # noqa: PLC0415

    with other_shared_nodes(), asyncio.Runner() as runner:
        layer = ChannelLayer(secret_key="key")
        channel = runner.run(layer.new_channel())
        runner.run(layer.group_add("events", channel))

        def receive():
            return runner.run(asyncio.wait_for(layer.receive(channel), WAIT_S))["number"]

        yield SyncNode.shared(), receive
        runner.run(layer.close())


@contextmanager
def _socketio():
    pytest.importorskip("socketio")
    with SyncNode.from_env() as node, node.scope("socketio.socketio").subscribe("emits") as emits:

        def receive():
            data = json.loads(emits.get(timeout=WAIT_S).data)["data"]
            return data[0] if isinstance(data, list) else data  # depends on the version

        yield node, receive


RECEIVERS: Final = {"node": _node, "django": _django, "socketio": _socketio}
"""Context managers that yield their node, and a function that returns the next number."""
