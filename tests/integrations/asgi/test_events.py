"""What the application publishes, whom it excludes, and the leaves that it hears of."""

import asyncio
import re
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any

import pytest

from crdtpubsub import Codec, ConfigError, PayloadError, UnreachableError
from crdtpubsub.asgi import Channels, Join, Leave, Presence, Push, PushError, TestClient
from tests.integrations.asgi.direct import Raw, await_in_thread, by_token, site
from tests.integrations.gaps import signal_gap
from tests.project.pages import ROOT
from tests.support.coroutines import async_test
from tests.support.faults import paused_and_hidden
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, nodes, until

pytestmark = pytest.mark.net

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize("codec", [None, Codec.standard()], ids=["plain", "standard"])
@async_test
async def test_a_payload_is_delivered_or_refused(codec: Codec | None) -> None:
    deep: Any = []
    for _ in range(2000):
        deep = [deep]
    async with site(codec=codec) as (sockets, node), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        clients = node.stats().clients
        for payload in ({"a": b"x"}, [b"x"], {b"k": 1}, {(1, 2): 1}, {"at": NOON}, {1}, deep):
            with pytest.raises(PayloadError):
                await sockets.publish("room", payload)
        with pytest.raises(PayloadError):
            await sockets.publish("room", b"x", "e" * 256)
        for payload, arrives in (
            (bytearray(b"x"), b"x"),
            ({1: (float("nan"),)}, {"1": [None]}),
            ("text", {"data": "text"}),
        ):
            await sockets.publish("room", payload)
            assert await ann.receive("room") == arrives
        assert node.stats().clients == clients


@async_test
async def test_what_a_codec_turns_into_plain_data_is_delivered() -> None:
    codec = Codec(datetime.isoformat, lambda table: table)
    async with site(codec=codec) as (sockets, _), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        await sockets.publish("room", {"at": NOON})
        assert await ann.receive("room") == {"at": NOON.isoformat()}


@async_test
async def test_metadata_that_browsers_cannot_read_is_an_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def authorize(join: Join) -> Presence:
        return Presence("ann", {"picture": b"png" if join.topic == "bytes" else "url"})

    async with site(authorize=authorize) as (sockets, _), TestClient(sockets) as ann:

        @sockets.on("update")
        async def update(push: Push) -> None:
            with pytest.raises(PayloadError, match="meta"):
                await push.update({"picture": b"png"})

        with pytest.raises(PushError, match="internal error"):
            await ann.join("bytes")
        assert "meta cannot be sent to browsers" in caplog.text
        await ann.join("room")
        await ann.push("room", "update")
        assert await sockets.presences("room") == {"ann": [{"picture": "url"}]}


@async_test
async def test_confirm_raises_unless_all_workers_have_the_event() -> None:
    async with nodes(2, config=PATIENT) as made:
        worker, job = (Channels(by_token, node=node) for node in made)
        await job.publish("room", {"n": 0}, confirm=10)  # nobody is online
        async with TestClient(worker, token="ann") as ann:
            await ann.join("room")
            await made[0].synced()
            await job.publish("room", {"n": 1}, confirm=10)
            assert await ann.receive("room") == {"n": 1}
            with core_of(made[0]).lock, pytest.raises(UnreachableError):
                await_in_thread(job.publish("room", {"n": 2}, confirm=0.05))


@async_test
async def test_confirm_raises_for_a_hidden_worker_with_pages_in_the_topic() -> None:
    async with nodes(2, config=PATIENT) as (node, hidden):
        here, there = Channels(by_token, node=node), Channels(by_token, node=hidden)
        async with TestClient(here, token="ann") as ann, TestClient(there, token="ann") as tab:
            await ann.join("both")
            await tab.join("both")
            await tab.join("hidden")
            await hidden.synced()
            with paused_and_hidden(node, hidden):
                with pytest.raises(UnreachableError, match="held"):
                    await_in_thread(here.publish("both", {"n": 1}, confirm=WAIT_S))
                await_in_thread(here.publish("offline", {}, confirm=WAIT_S))
                with pytest.raises(UnreachableError, match="held"):
                    await_in_thread(here.publish("hidden", {}, confirm=WAIT_S))
            assert await ann.receive("both") == {"n": 1}


@async_test
async def test_exclude_spares_one_connection() -> None:
    async with nodes(2) as made:
        here, there = (Channels(by_token, node=node) for node in made)

        @here.on("typing")
        async def typing(push: Push) -> None:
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
            await here.publish("room", {}, exclude="ann")  # type: ignore[arg-type]


@pytest.mark.parametrize("how", ["leave", "disconnect", "remove", "gap", "malformed", "node"])
@async_test
async def test_on_leave_runs_once_however_a_user_leaves(how: str) -> None:
    leaves: list[tuple[Leave, str, Any]] = []
    tenant = ContextVar[str]("tenant")

    async def on_leave(leave: Leave) -> None:
        online = [] if how == "node" else [*await sockets.presences(leave.topic)]
        leaves.append((leave, tenant.get(), online))

    async def app(scope: Any, receive: Any, send: Any) -> None:
        tenant.set("shop")
        await sockets(scope, receive, send)

    async with site(on_leave=on_leave) as (sockets, node), Raw(sockets) as stranger:

        @sockets.on("away")
        async def away(push: Push) -> None:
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
async def test_a_slow_on_leave_delays_joins_and_its_error_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    done = asyncio.Event()

    async def on_leave(leave: Leave) -> None:
        await done.wait()
        raise RuntimeError

    async with site(on_leave=on_leave, topics_max=2) as (sockets, node), Raw(sockets, "ann") as ann:
        for _ in range(2):
            await ann.join("room")
            await ann.leave("room")
        joining = asyncio.create_task(ann.join("room"))
        async with Raw(sockets, "bob") as bob:
            await bob.join("room")
            assert node.count("web:room") == 1
            done.set()
            await joining
        assert caplog.text.count("on_leave for topic 'room' failed") == 3


@async_test
async def test_the_guides_key_function_handles_pages_and_members_without_metadata() -> None:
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
