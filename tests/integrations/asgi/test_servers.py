"""The same behaviour on each ASGI server, with several workers where it has them."""

import asyncio
import signal
from contextlib import AsyncExitStack

import pytest

from crdtpubsub import Node
from crdtpubsub.asgi import Channels
from tests.integrations.asgi.client import Browser, browser
from tests.integrations.asgi.direct import by_token
from tests.integrations.asgi.helpers import SERVERS
from tests.integrations.asgi.workers import workers
from tests.support.coroutines import async_test

pytestmark = [pytest.mark.net, pytest.mark.nightly]


@pytest.mark.parametrize("name", SERVERS)
@async_test
async def test_browsers_of_two_servers_share_a_room(name):
    for package in name.split(" with "):
        reason = f"{package} is not installed: pip install -e '.[nightly]'"
        pytest.importorskip(package, reason=reason)
    async with workers(2, SERVERS[name]) as (one, two), AsyncExitStack() as stack:
        browsers: list[Browser] = []
        for n in range(8):
            port = (one, two)[n % 2].port
            user = await stack.enter_async_context(browser(port, "/socket/websocket"))
            await user.join("room:1", name=f"U{n}")
            browsers.append(user)
        names = {f"u{n}" for n in range(8)}
        for user in browsers:
            await user.until(lambda user=user: user.people.keys() == names)
        assert await browsers[0].push("room:1", "message", {"text": "hi"}) == ("ok", {})
        for user in browsers:
            assert await user.event("message") == {"text": "hi", "from": "u0"}
        await browsers[1].line.send(b"\x00\x01\x01\x06\x04" + b"17room:1file" + b"\x00\xff")
        for user in browsers:
            await user.until(lambda user=user: b"\x02\x06\x04room:1file\x00\xff" in user.frames)

        await browsers[7].line.send("no frame")
        await browsers[7].until(lambda: browsers[7].closed in {1007, 4007})
        names.remove("u7")
        for user in browsers[:7]:
            await user.until(lambda user=user: user.people.keys() == names)

        async with Node() as node:
            script = Channels(by_token, node=node)
            for number in range(100):
                await script.publish("room:1", {"n": number}, "count")
            await script.disconnect("u5")
        assert await browsers[5].until(lambda: browsers[5].closed) == 3000
        assert browsers[5].events("count") == [{"n": number} for number in range(100)]

        if name == "hypercorn":
            return  # it does not stop while a browser is connected: see docs/reference/browsers.md
        ended = asyncio.create_task(two.end(signal.SIGTERM))
        for user in browsers[::2]:
            await user.until(lambda user=user: user.people.keys() == {"u0", "u2", "u4", "u6"})
        await ended
