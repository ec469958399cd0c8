"""`TestClient`: what it passes to the application, and how it reports what went wrong."""

import asyncio

import pytest

from crdtpubsub import ClosedError
from crdtpubsub.asgi import Join, Presence, TestClient
from tests.integrations.asgi.direct import site
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net


@async_test
async def test_a_connection_passes_through_the_framework():
    starlette = pytest.importorskip("starlette.applications", reason="starlette is not installed")
    joins: list[Join] = []

    async def authorize(join):
        joins.append(join)
        return Presence("ann")

    async with site(authorize=authorize) as (sockets, _):
        app = starlette.Starlette()
        app.mount("/live", sockets)
        given = {"token": "a.b~é", "params": {"tenant": "x y"}, "headers": {"Cookie": "id=1"}}
        async with TestClient(app, "/live", **given) as ann:
            await ann.join("room", {"since": 5})
        (join,) = joins
        assert (join.token, join.query["tenant"], join.params) == ("a.b~é", "x y", {"since": 5})
        assert (b"cookie", b"id=1") in join.scope["headers"]
        for refused in (
            TestClient(app, "/other"),
            TestClient(app, "/live", headers={"origin": "https://evil.example"}),
        ):
            with pytest.raises(ClosedError, match="refused"):
                await refused.__aenter__()


@async_test
async def test_replies_events_and_presences():
    async with site() as (sockets, _), TestClient(sockets, token="ann") as ann:

        @sockets.on("echo")
        async def echo(push):
            return push.payload

        await ann.join("room", {"name": "Ann"})
        for payload in ({"n": 1}, b"\x00\xff", b""):
            assert await ann.push("room", "echo", payload) == payload
        await sockets.publish("room", {"n": 1}, "first")
        await sockets.publish("room", b"2", "second")
        assert await ann.receive("room", "second") == b"2"
        assert await ann.receive("room", "first") == {"n": 1}
        async with TestClient(sockets, token="bob") as bob:
            await bob.join("room")
            assert await ann.presences("room", count=2) == {"ann": [{"name": "Ann"}], "bob": [{}]}
        assert await ann.presences("room", count=1) == await ann.presences("room")


@async_test
async def test_receive_nothing_reports_events_and_keeps_them():
    async with site() as (sockets, _), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        await ann.join("other")
        async with TestClient(sockets, token="bob") as bob:
            await bob.join("room")
            await ann.presences("room", count=2)
        assert await ann.receive_nothing("room") is True

        checking = asyncio.create_task(ann.receive_nothing("room", timeout=3600))
        await sockets.publish("room", {"n": 1}, "note")
        assert await checking is False
        assert not await ann.receive_nothing("room", "note", timeout=0)
        assert await ann.receive_nothing("room", "message", timeout=0)
        assert await ann.receive_nothing("other", timeout=0)
        assert await ann.receive("room", "note") == {"n": 1}
        assert await ann.receive_nothing("room", timeout=0)


@async_test
async def test_browser_is_served_under_eager_tasks():
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with site() as (sockets, _), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        for number in range(2):
            await ann.push("room", "message", {"number": number})
            assert await ann.receive("room") == {"number": number, "from": "ann"}
