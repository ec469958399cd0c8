"""Say something to everybody in the chat, and end."""

from typing import Any

from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.core.management.base import BaseCommand, CommandParser


class Command(BaseCommand):  # type: ignore[misc,unused-ignore]
    help = "Say something to everybody in the chat."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("text")

    def handle(self, *_: Any, text: str, **__: Any) -> None:
        said = {"type": "chat.message", "name": "manage.py", "text": text}
        async_to_sync(get_channel_layer().group_send)("lobby", said)
