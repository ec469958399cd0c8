"""Logins, and the pages that `get_user` admits with them."""

import asyncio
from collections.abc import Callable
from typing import Any

from django.db import connections
from django.http import HttpRequest
from django.test import Client

from crdtpubsub.asgi import Channels, Join, Presence, TestClient
from crdtpubsub.django import get_user


async def authorize(join: Join) -> Presence | None:
    user = await get_user(join.scope)
    return Presence(user.get_username()) if user.is_authenticated else None


async def in_view(function: Callable[..., Any], *arguments: object) -> Any:
    """Call a function in a thread with its own connection to the database."""

    def call() -> Any:
        try:
            return function(*arguments)
        finally:
            connections.close_all()

    return await asyncio.to_thread(call)


def log_in(user: Any) -> Any:
    """Return a request of a new browser that has logged in."""
    browser = Client()
    browser.force_login(user)
    request = HttpRequest()
    request.session = browser.session
    return request


async def assert_served(page: TestClient, sockets: Channels) -> None:
    await sockets.publish("room", {"text": "for members"})
    assert await page.receive("room") == {"text": "for members"}
