"""A Django project in real processes."""

from typing import Any, Final

from websockets.asyncio.client import ClientConnection

from tests.integrations.django.running import next_text

APPLICATION: Final = "tests.integrations.django.server:application"
SETUP: Final = """
import django
django.setup()
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
layer = get_channel_layer()
def say(text):
    async_to_sync(layer.group_send)("room", {"type": "said", "text": text})
"""


def uvicorn(port: int, *options: str) -> tuple[str, ...]:
    """Return the arguments that start uvicorn."""
    return ("-m", "uvicorn", "--log-level", "error", "--port", str(port), *options, APPLICATION)


async def receive_until_text(socket: ClientConnection, last: object) -> list[Any]:
    """Return the messages to the browser, up to and including `last`."""
    told = [await next_text(socket)]
    while told[-1] != last:
        told.append(await next_text(socket))
    return told
