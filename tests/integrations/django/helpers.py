"""Helpers for the tests of the channel layer."""

import asyncio
from typing import Any, Final

from django.conf import settings
from django.utils.module_loading import import_string

from crdtpubsub.django import ChannelLayer
from tests.support.nodes import WAIT_S
from tests.support.processes.cluster import until

HELLO: Final = {"type": "chat.message", "text": "hello"}

_SAME: Final[tuple[dict[str, Any], ...]] = ({}, {"cluster": "default"}, {"insecure": False})
"""Options that say the same: a process has a node for each of them."""

DAY_S: Final = 86_400.0


def new_layer(**config):
    """Return a layer of the backend under test: see the fixture `backend`."""
    setting = settings.CHANNEL_LAYERS["default"]
    return import_string(setting["BACKEND"])(**setting.get("CONFIG", {}) | config)


def server(number: int = 0, **config: Any) -> ChannelLayer:
    """The layer of another process, as far as others can tell."""
    return new_layer(**_SAME[number], **config)


async def joined(layer: ChannelLayer, group: str) -> str:
    """A new consumer in that group."""
    channel = await layer.new_channel()
    await layer.group_add(group, channel)
    return channel


async def got(layer: ChannelLayer, channel: str) -> Any:
    """The next message, which must come."""
    return await asyncio.wait_for(layer.receive(channel), WAIT_S)


async def assert_queue_empty(layer: ChannelLayer, channel: str) -> bool:
    """Return whether the queue is empty, by sending a marker and reading the next message."""
    await layer.send(channel, {"type": "last"})
    return await got(layer, channel) == {"type": "last"}


async def wait_until_empty(layer: ChannelLayer, group: str) -> bool:
    """Wait until that layer sees nobody in the group; others know it a moment later."""

    async def empty() -> bool:
        return not await layer.group_channels(group)

    return await until(empty, timeout=WAIT_S) < WAIT_S


async def swept(layer: ChannelLayer) -> None:
    """Look for consumers that have ended, as the thread of the layer does."""
    assert layer._local is not None
    layer._local._sweep()
