"""Helpers for the tests of the channel layer."""

import asyncio
import threading
from collections import Counter
from typing import Any, Final

import pytest
from django.conf import settings
from django.utils.module_loading import import_string

from crdtpubsub import Node, Scope
from crdtpubsub.django import ChannelLayer
from crdtpubsub.django.addressing import scope_name
from tests.support.nodes import WAIT_S
from tests.support.processes.cluster import until

HELLO: Final = {"type": "chat.message", "text": "hello"}

_SAME: Final[tuple[dict[str, Any], ...]] = ({}, {"cluster": "default"}, {"insecure": False})
"""Options that say the same: a process has a node for each of them."""

DAY_S: Final = 86_400.0


both_layers = pytest.mark.parametrize(
    "backend", ["ChannelLayer", "PubSubChannelLayer"], indirect=True
)
"""For tests of what the layers do differently: a server's `group_send`, and `flush`."""


def new_layer(**config):
    """Return a layer of the backend under test: see the fixture `backend`."""
    setting = settings.CHANNEL_LAYERS["default"]
    return import_string(setting["BACKEND"])(**setting.get("CONFIG", {}) | config)


def server(number: int = 0, **config: Any) -> ChannelLayer:
    """The layer of another process, as far as others can tell."""
    return new_layer(**_SAME[number], **config)


async def node_of(number: int = 0) -> Node:
    """The node of `server(number)`."""
    return await Node.shared(**_SAME[number])


async def scope_of(number: int = 0) -> Scope:
    """The scope in which `server(number)` has its members."""
    return (await node_of(number)).scope(scope_name("asgi", None))


async def joined(layer: ChannelLayer, group: str) -> str:
    """A new consumer in that group."""
    channel = await layer.new_channel()
    await layer.group_add(group, channel)
    return channel


async def got(layer: ChannelLayer, channel: str) -> Any:
    """The next message, which must come."""
    return await asyncio.wait_for(layer.receive(channel), WAIT_S)


async def numbers(layer: ChannelLayer, channel: str, count: int) -> list[Any]:
    """The entry "number" of the next `count` messages."""
    return [(await got(layer, channel))["number"] for _ in range(count)]


async def assert_queue_empty(layer: ChannelLayer, channel: str) -> None:
    await layer.send(channel, {"type": "last"})
    assert await got(layer, channel) == {"type": "last"}


async def wait_until_empty(layer: ChannelLayer, group: str) -> None:
    """Wait until that layer sees nobody in the group; others know it a moment later."""

    async def empty() -> bool:
        return not await layer.group_channels(group)

    await until(empty, timeout=WAIT_S)


class Maintenance:
    """Replaces the sleep of the layers' maintenance threads, so that a test can end it early."""

    def __init__(self) -> None:
        self.rounds = Counter[threading.Thread]()
        self._alarm = threading.Condition()

    def sleep(self, seconds: float) -> None:
        with self._alarm:
            self.rounds[threading.current_thread()] += 1
            self._alarm.wait(seconds)

    def wake(self) -> None:
        with self._alarm:
            self._alarm.notify_all()


MAINTENANCE: Final = Maintenance()


async def swept() -> None:
    """Wait for a whole round of maintenance in each layer: it frees channels, and logs losses."""
    threads = [thread for thread in threading.enumerate() if thread.name.endswith("-django")]
    before = MAINTENANCE.rounds.copy()

    def is_done() -> bool:
        MAINTENANCE.wake()
        rounds = MAINTENANCE.rounds - before  # the first may have been under way
        return all(rounds[thread] >= 2 or not thread.is_alive() for thread in threads)

    await until(is_done)
