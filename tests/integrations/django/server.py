"""The Django project of tests/integrations/django/test_processes.py."""

import os
from typing import Any, Final

from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application

web = get_asgi_application()  # sets up Django, before the imports that need it

from asgiref.sync import async_to_sync  # noqa: E402
from channels.consumer import AsyncConsumer  # noqa: E402
from channels.generic.websocket import AsyncJsonWebsocketConsumer  # noqa: E402
from channels.layers import get_channel_layer  # noqa: E402
from channels.routing import ChannelNameRouter, ProtocolTypeRouter  # noqa: E402
from django.http import HttpRequest, JsonResponse  # noqa: E402
from django.urls import path  # noqa: E402

LAYER: Final = get_channel_layer()  # at import, as projects do: servers fork later


class Room(AsyncJsonWebsocketConsumer):  # type: ignore[misc]
    """A browser in the group "room"."""

    groups = ("room",)

    async def connect(self) -> None:
        await self.accept()
        await self.send_json(os.getpid())

    async def receive_json(self, content: Any, **_: Any) -> None:
        await self.channel_layer.group_send("room", {"type": "said", "text": content})

    async def said(self, event: dict[str, Any]) -> None:
        await self.send_json(event["text"])


class Worker(AsyncConsumer):  # type: ignore[misc]
    """The consumer that `runworker` runs for each job."""

    async def work(self, event: dict[str, Any]) -> None:
        text = {"job": event["job"], "worker": os.getpid()}
        await self.channel_layer.group_send("room", {"type": "said", "text": text})


def say(request: HttpRequest, text: str) -> JsonResponse:
    """A synchronous view."""
    async_to_sync(LAYER.group_send)("room", {"type": "said", "text": text})
    return JsonResponse({"worker": os.getpid()})


def online(request: HttpRequest) -> JsonResponse:
    """List the consumers of the group, in a synchronous view."""
    return JsonResponse({"online": async_to_sync(LAYER.group_channels)("room")})


urlpatterns = [path("say/<text>", say), path("online", online)]
application = ProtocolTypeRouter(
    {
        "http": web,
        "websocket": Room.as_asgi(),
        "channel": ChannelNameRouter({"jobs": Worker.as_asgi()}),
    }
)
wsgi = get_wsgi_application()
