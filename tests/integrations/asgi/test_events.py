"""Whom a publication excludes, and the leaves that the application hears of."""

import re
from contextvars import ContextVar
from typing import Any

import pytest

from crdtpubsub import ConfigError
from crdtpubsub.asgi import Channels, Leave, Presence, PushError, TestClient
from tests.integrations.asgi.direct import Raw, by_token, site
from tests.integrations.gaps import signal_gap
from tests.project.pages import ROOT
from tests.support.coroutines import async_test
from tests.support.nodes import nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_exclude_spares_one_connection():
    async with nodes(2) as made:
        here, there = (Channels(by_token, node=node) for node in made)

        @here.on("typing")
        async def typing(push):
            await here.publish(push.topic, {"n": 1}, exclude=push)
            await here.publish(push.topic, {"n": 2})

        async with (
            TestClient(here, token="ann") as ann,
            TestClient(here, token="ann") as tab,
            TestClient(there, token="bob") as bob,
        ):
            for one in (ann, tab, bob):
                await one.join("room")
            await made[1].synced()
            await ann.push("room", "typing")
            assert [(await one.receive("room"))["n"] for one in (ann, tab, bob)] == [2, 1, 1]
        with pytest.raises(ConfigError, match="exclude"):
            await here.publish("room", {}, exclude="ann")


@pytest.mark.parametrize("how", ["leave", "disconnect", "remove", "gap", "malformed", "node"])
@async_test
async def test_on_leave_runs_once_however_a_user_leaves(how):
    leaves: list[tuple[Leave, str, Any]] = []
    tenant = ContextVar[str]("tenant")

    async def on_leave(leave):
        online = [] if how == "node" else [*await sockets.presences(leave.topic)]
        leaves.append((leave, tenant.get(), online))

    async def app(scope, receive, send):
        tenant.set("shop")
        await sockets(scope, receive, send)

    async with site(on_leave=on_leave) as (sockets, node), Raw(sockets) as stranger:

        @sockets.on("away")
        async def away(push):
            await push.update({"away": True})

        async with Raw(app, "ann") as ann:
            with pytest.raises(PushError):
                await stranger.join("room")
            await ann.join("room")
            await ann.push("room", "away")
            assert leaves == []
            match how:
                case "leave":
                    await ann.leave("room")
                case "disconnect":
                    await ann.close()
                    assert leaves
                case "remove":
                    await sockets.remove("room", "ann")
                case "gap":
                    signal_gap(node)
                case "malformed":
                    ann.send("room", "message", "{")
                case "node":
                    await node.close()
            await until(lambda: leaves)
    assert leaves == [(Leave("room", Presence("ann", {"away": True})), "shop", [])]


@async_test
async def test_the_guides_key_function_handles_pages_and_members_without_metadata():
    guide = (ROOT / "docs/guide/membership.md").read_text("utf-8")
    recipe = {}
    exec(re.search(r"def user_of.*\n(    .*\n)+", guide)[0], recipe)
    user_of = recipe["user_of"]
    async with site() as (sockets, node), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        for name, meta in (("bot", None), ("counter", 5), ("tab", {"user": "bob"})):
            await node.client(name).join("web:room", meta=meta)
        async with node.watch("web:room", key=user_of) as watch:
            assert {*map(user_of, (await anext(watch)).members)} == {"ann", "bob", "bot", "counter"}
            await ann.leave("room")
            assert [*map(user_of, (await anext(watch)).left)] == ["ann"]
