"""`Channels` behind real web sockets: what browsers on two workers see of each other."""

import asyncio
import json
from base64 import b64encode
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

pytest.importorskip("websockets", reason="websockets is not installed: pip install -e '.[dev]'")

from websockets.exceptions import InvalidStatus

from crdtpubsub import ConfigError, Node
from crdtpubsub.asgi import Channels, Join, Presence, PushError, TestClient
from crdtpubsub.testing import private_cluster
from tests.integrations.asgi.client import browser, served
from tests.integrations.asgi.direct import site
from tests.support.coroutines import async_test
from tests.support.nodes import nodes, until

pytestmark = pytest.mark.net


async def by_name(join):
    """Accept any user with a name."""
    name = join.params.get("name") or join.query.get("name")
    return Presence(name.lower(), {"name": name}, "hidden" not in join.params) if name else None


def error(reason):
    return "error", {"reason": reason}


class Worker:
    """One process of an application: here, a node and a server in this process."""

    def __init__(self, channels, node, port):
        self.channels = channels
        self.node = node
        self.port = port

    def browser(self, name=None, **options):
        """A browser that is connected here."""
        path = "/websocket?vsn=2.0.0" + (f"&name={name}" if name else "")
        return browser(self.port, path, **options)


@asynccontextmanager
async def workers(count=2, **options):
    """Start `count` workers of one application."""
    async with nodes(count) as made, AsyncExitStack() as stack:
        started = []
        for node in made:
            given = {"relay": ["message", "file"], "node": node, **options}
            channels = Channels(by_name, **given)
            port = await stack.enter_async_context(served(channels))
            started.append(Worker(channels, node, port))
        yield started


@async_test
async def test_browsers_on_two_workers_share_presence_and_messages():
    async with workers() as (here, there), here.browser("Ann") as ann, there.browser("Bob") as bob:
        await ann.join("room:1")
        assert ann.people == {"ann": [{"name": "Ann"}]}
        await bob.join("room:1")
        both = {"ann": [{"name": "Ann"}], "bob": [{"name": "Bob"}]}
        await ann.until(lambda: ann.people == both)
        await bob.until(lambda: bob.people == both)
        for worker in (here, there):
            assert await worker.channels.presences("room:1") == both

        said = {
            "text": "Grüße <b>&amp; 你好 \u2028 🎉</b>",
            "n": [1, 1.5, None, 1e21],
            "from": "bob",
        }
        assert await ann.push("room:1", "message", said) == ("ok", {})
        for one in (ann, bob):
            assert await one.event("message") == {**said, "from": "ann"}
        assert await bob.push("room:1", "message", {"text": "2"}) == ("ok", {})
        assert await ann.event("message", 2) == {"text": "2", "from": "bob"}
        assert len(ann.events("message")) == len(bob.events("message")) == 2

        await ann.line.send(b"\x00\x01\x01\x06\x04" + b"17room:1file" + b"\x00\xff")
        await bob.until(lambda: b"\x02\x06\x04room:1file\x00\xff" in bob.frames)

        await bob.line.close()
        await ann.until(lambda: ann.people == {"ann": [{"name": "Ann"}]})


@async_test
async def test_any_node_publishes_to_browsers_and_reads_them():
    async with workers() as (here, there), here.browser("Ann") as ann:
        await ann.join("room:1")
        await there.node.publish("web:room:1", {"text": "hi"})
        assert await ann.event("message") == {"text": "hi"}
        await there.node.publish("web:room:1", [1, float("nan")], headers={"event": "list"})
        assert await ann.event("list") == {"data": [1, None]}
        await there.channels.publish("room:1", {"text": "ho"}, event="note")
        assert await ann.event("note") == {"text": "ho"}
        for event in ("phx_error", "presence_diff"):
            with pytest.raises(ConfigError, match=event):
                await there.channels.publish("room:1", {}, event=event)
            await there.node.publish("web:room:1", {}, headers={"event": event})
        await there.node.publish("web:room:1", {"inner": b"bytes"})
        async with there.node.subscribe("web:room:1") as messages:
            await there.node.synced()
            await ann.push("room:1", "message", {"text": "from a browser"})
            message = await messages.get(timeout=10)
            assert message.data == {"text": "from a browser", "from": "ann"}
        # The subscriber was a member without a user, so nobody saw it.
        assert len(ann.events("message")) == 2
        assert ann.events("phx_error") == []
        assert ann.people.keys() == {"ann"}


@async_test
async def test_a_refused_user_gets_nothing():
    async with workers(1) as (here,), here.browser("Ann") as ann, here.browser() as nobody:
        await ann.join("room:1")
        assert await nobody.push("room:1", "phx_join") == error("unauthorized")
        assert await nobody.push("room:1", "message", {"text": "x"}) == error("unmatched topic")
        assert await nobody.push("phoenix", "phx_join") == error("invalid topic")
        await ann.push("room:1", "message", {"text": "secret"})
        await ann.event("message")
        assert await nobody.push("phoenix", "heartbeat", join_ref=None) == ("ok", {})
        assert [frame[3] for frame in nobody.frames] == ["phx_reply"] * 4
        assert ann.people.keys() == {"ann"}


@async_test
async def test_pages_of_other_hosts_are_refused():
    async with workers(1, origins=["https://app.example"]) as (here,):
        for origin in (
            None,
            f"http://127.0.0.1:{here.port}",
            "https://app.example",
            "https://APP.example:443",
        ):
            async with here.browser("Ann", origin=origin) as ann:
                await ann.join("room:1")
        for origin in (
            "https://evil.example",
            "https://app.example.evil",
            "null",
            "http://localhost",
            "http://127.0.0.1:9",
        ):
            with pytest.raises(InvalidStatus, match="403"):
                async with here.browser("Ann", origin=origin):
                    pass


@pytest.mark.parametrize(
    ("path", "origin", "reason"),
    [
        ("/?password=secret", None, "the path must end with /websocket, got '/'"),
        ("/websocket?vsn=1.0.0&password=secret", None, "vsn must be 2.0.0, got '1.0.0'"),
        ("/websocket", "https://other.example", "add the origin to origins="),
    ],
)
@async_test
async def test_rejected_connections_are_logged_once(path, origin, reason, caplog):
    async with workers(1) as (here,):
        for _ in range(3):
            with pytest.raises(InvalidStatus, match="403"):
                async with browser(here.port, path, origin=origin):
                    pass
    (logged,) = [one.message for one in caplog.records if one.name == "crdtpubsub.asgi"]
    assert reason in logged
    assert "secret" not in logged


@async_test
async def test_a_browser_cannot_send_what_the_server_sends():
    async with workers(1) as (here,), here.browser("Ann") as ann, here.browser("Bob") as bob:
        await ann.join("room:1")
        await bob.join("room:1")
        for event in ("presence_diff", "presence_state", "phx_close", "phx_reply", "phx_error"):
            assert await ann.push("room:1", event, {}) == error("unknown event")
        assert await ann.push("room:1", "not relayed") == error("unknown event")
        assert await ann.push("room:1", "message", [1]) == error("invalid payload")
        assert await ann.push("room:1", "message", {"t": "x\ud800"}) == error("invalid payload")
        await ann.push("room:1", "message", {"text": "the next"})
        assert await bob.event("message") == {"text": "the next", "from": "ann"}
        assert {frame[3] for frame in bob.frames} == {"phx_reply", "presence_state", "message"}


@async_test
async def test_handlers_reply_and_hide_their_errors(caplog):
    async with workers(1) as (here,), here.browser("Ann") as ann:
        go = asyncio.Event()

        @here.channels.on("act")
        async def act(push):
            assert push.topic == "room:1"
            assert push.event == "act"
            match push.payload["do"]:
                case "refuse":
                    raise PushError("too long")
                case "fail":
                    raise RuntimeError("a secret")
                case "wait":
                    await go.wait()
                case "nonsense":
                    return {"a": object()}
                case "number":
                    return 7
            return {"done": push.payload["do"]} if "say" in push.payload else None

        await ann.join("room:1")
        assert await ann.push("room:1", "act", {"do": "x"}) == ("ok", {})
        assert await ann.push("room:1", "act", {"do": "x", "say": 1}) == ("ok", {"done": "x"})
        assert await ann.push("room:1", "act", {"do": "refuse"}) == error("too long")
        for what in ("fail", "nonsense", "number"):
            caplog.clear()
            assert await ann.push("room:1", "act", {"do": what}) == error("internal error")
            assert "event 'act' in topic 'room:1' failed" in caplog.text
        # A slow one holds up its own topic, and neither heartbeats nor others.
        slow = asyncio.create_task(ann.push("room:1", "act", {"do": "wait", "say": 1}))
        await asyncio.sleep(0)
        later = asyncio.create_task(ann.push("room:1", "message", {"text": "later"}))
        await ann.join("room:2")
        assert await ann.push("phoenix", "heartbeat", join_ref=None) == ("ok", {})
        assert not slow.done()
        assert not later.done()
        go.set()
        assert await slow == ("ok", {"done": "wait"})
        assert await later == ("ok", {})


@async_test
async def test_a_removed_user_is_closed_for_good():
    async with (
        workers() as (here, there),
        here.browser("Ann") as ann,
        there.browser("Bob") as bob,
        here.browser("Bob") as hidden,
        here.browser("Cid") as cid,
    ):
        await ann.join("room:1")
        await bob.join("room:1", join_ref="7")
        await hidden.join("room:1", hidden=True)
        await cid.join("room:1")
        await ann.until(lambda: ann.people.keys() == {"ann", "bob", "cid"})
        await here.channels.remove("room:1", "bob")
        for one, ref in ((bob, "7"), (hidden, "1")):
            await one.event("phx_close")
            assert one.frames[-1] == [ref, ref, "room:1", "phx_close", {}]
        await ann.until(lambda: ann.people.keys() == {"ann", "cid"})
        (member,) = [one for one in there.node.members("web:room:1") if one.meta["key"] == "cid"]
        await there.node.leave("web:room:1", member)
        await cid.event("phx_close")
        await here.node.del_channel("web:room:1")
        await ann.event("phx_close")
        await ann.join("room:1")  # a new channel object: allowed again
        assert ann.people == {"ann": [{"name": "Ann"}]}
        await there.node.publish("web:room:1", {"text": "hi"})
        assert await ann.event("message") == {"text": "hi"}


@async_test
async def test_changes_of_the_list_are_merged():
    async with workers() as (here, there), here.browser("Ann") as ann:
        await ann.join("room:1")
        users = [there.node.client(max_pending=0) for _ in range(200)]
        for number, user in enumerate(users):
            await user.join("web:room:1", meta={"key": f"u{number}", "meta": {}})
            await asyncio.sleep(0)
        await ann.until(lambda: len(ann.people) == 201)
        assert len(ann.events("presence_diff")) < 50
        told = len(ann.events("presence_diff"))
        await there.node.close()
        await ann.until(lambda: len(ann.people) == 1)
        assert len(ann.events("presence_diff")) <= told + 2


@async_test
async def test_invisible_users_receive_and_are_not_listed():
    async with (
        site(authorize=by_name) as (sockets, node),
        TestClient(sockets) as ann,
        TestClient(sockets) as bob,
    ):
        await ann.join("room:1", {"name": "Ann", "hidden": True})
        await bob.join("room:1", {"name": "Bob"})
        assert (await ann.presences("room:1", count=1)).keys() == {"bob"}
        assert (await sockets.presences("room:1")).keys() == {"bob"}
        assert node.count("web:room:1") == 2  # for an application that tells the number
        await ann.push("room:1", "message", {"text": "hi"})
        assert await bob.receive("room:1") == {"text": "hi", "from": "ann"}
        assert (await bob.presences("room:1")).keys() == {"bob"}


@async_test
async def test_authorize_receives_the_details_of_the_join():
    joins: list[Join] = []

    async def authorize(join):
        joins.append(join)
        if join.topic == "broken":
            raise RuntimeError("a secret")
        if join.topic == "full":
            raise PushError("the room is full")
        return Presence(7)

    async with nodes(1) as (node,), served(Channels(authorize, node=node)) as port:
        token = "a.b-c_d~é"
        protocols = [
            "phoenix",
            "base64url.bearer.phx." + b64encode(token.encode("latin-1")).decode().rstrip("="),
        ]
        path = "/websocket?vsn=2.0.0&tenant=x%20y"
        cookie = {"Cookie": "id=1"}
        async with browser(port, path, subprotocols=protocols, additional_headers=cookie) as one:
            assert one.line.subprotocol == "phoenix"
            await one.join("room:1", since=5)
            (join,) = joins
            assert (join.topic, join.params, join.token) == ("room:1", {"since": 5}, token)
            assert join.query == {"vsn": "2.0.0", "tenant": "x y"}
            assert (b"cookie", b"id=1") in join.scope["headers"]
            assert one.people == {"7": [{}]}
            assert await one.push("broken", "phx_join") == error("internal error")
            assert await one.push("full", "phx_join") == error("the room is full")
            for topic in ("", "a\nb", "x" * 255, "\ud800"):
                assert await one.push(topic, "phx_join") == error("invalid topic")
            assert await one.push("room:2", "phx_join", [1]) == error("invalid payload")
        async with browser(port) as one:
            assert one.line.subprotocol is None
            await one.join("room:1")
            assert joins[-1].token is None


@async_test
async def test_each_limit_harms_only_its_browser():
    limits = {"frame_bytes_max": 1000, "topics_max": 2}
    async with workers(1, **limits) as (here,), here.browser("Ann") as ann:
        await ann.join("room:1")
        await ann.join("room:2")
        assert await ann.push("room:3", "phx_join") == error("too many topics")
        await ann.join("room:2", join_ref="2")
        deep = '["1","2","room:1","message",{"x":' + "[" * 400 + "]" * 400 + "}]"
        await ann.line.send(deep)
        assert await ann.event("message")
        for frame, code in (
            (json.dumps(["1", "2", "t", "e", {"x": "y" * 1000}]), 1009),
            (json.dumps(["1", "2", "t", "e", {"x": "é" * 500}], ensure_ascii=False), 1009),
            (b"\x00" + b"\x00" * 1000, 1009),
            ("{", 1007),
            ("", 1007),
            ("[" * 999, 1007),
            ('["1","2","t","e",{"n":1e999}]', 1007),
            (b"\x07", 1007),
        ):
            async with here.browser("Bob") as bob:
                await bob.join("room:1")
                await bob.line.send(frame)
                assert await bob.until(lambda bob=bob: bob.closed) == code
            await ann.until(lambda: ann.people.keys() == {"ann"})
        assert await ann.push("phoenix", "heartbeat") == ("ok", {})


def test_nothing_starts_before_the_first_connection():
    with private_cluster():
        channels = Channels(by_name)

        async def use():
            assert await channels.presences("room:1") == {}
            async with served(channels, lifespan="on") as port, browser(port) as ann:
                await ann.join("room:1", name="Ann")
                await channels.publish("room:1", {"text": "hi"})
                assert await ann.event("message") == {"text": "hi"}
            await until(lambda: len(asyncio.all_tasks()) == 1)
            node = await Node.shared()
            assert node.stats().clients == 0
            await node.close()

        for _ in range(2):  # each with an event loop and a node of its own
            asyncio.run(use())


@async_test
async def test_wrap_serves_one_path_and_leaves_the_others():
    async def inner(scope, receive, send):
        assert scope["type"] == "http"
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"inner"})

    async with nodes(1) as (node,):
        app = Channels(by_name, node=node).wrap(inner, "/socket")
        async with served(app) as port:
            async with browser(port, "/socket/websocket?name=Ann") as ann:
                await ann.join("room:1")
            said = {}
            for path in ("/", "/socket", "/socket/longpoll", "/socket/websocket"):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(
                    f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode()
                )
                said[path] = (await reader.read()).split(b"\r\n")[0].split()[1]
                writer.close()
            assert said == {
                "/": b"200",
                "/socket": b"200",
                "/socket/longpoll": b"404",
                "/socket/websocket": b"426",
            }


def test_wrong_arguments_are_named():
    def plain(join): ...

    wrong: list[tuple[str, dict[str, Any]]] = [
        ("authorize", {"authorize": plain}),
        ("authorize", {"authorize": None}),
        ("relay", {"relay": "message"}),
        ("latest", {"latest": "cursor"}),
        ("on_leave", {"on_leave": plain}),
        ("bytes_per_s", {"bytes_per_s": 0}),
        ("event", {"relay": ["phx_reply"]}),
        ("event", {"relay": ["presence_diff"]}),
        ("origins", {"origins": "https://x"}),
        ("origins", {"origins": ["example.com"]}),
        ("origins", {"origins": ["https://x/path"]}),
        ("prefix", {"prefix": ""}),
        ("node", {"node": "x"}),
        ("frame_bytes_max", {"frame_bytes_max": 1.5}),
        ("topics_max", {"topics_max": 0}),
        ("idle_s", {"idle_s": float("inf")}),
        ("events_per_s", {"events_per_s": True}),
        ("max_pending_bytes", {"max_pending_bytes": -1}),
    ]
    for named, arguments in wrong:
        with pytest.raises(ConfigError, match=named):
            Channels(**{"authorize": by_name, **arguments})
    channels = Channels(by_name, relay=["message"])
    for event in ("message", "phx_join", "presence_state", "", 7):
        with pytest.raises(ConfigError, match="event"):
            channels.on(event)
    with pytest.raises(ConfigError, match="handler"):
        channels.on("x")(plain)
    for key in (None, "", True, object()):
        with pytest.raises(ConfigError, match="key"):
            Presence(key)
    with pytest.raises(ConfigError, match="meta"):
        Presence("ann", "Ann")


@pytest.mark.parametrize("origins", ["*", ["*"]])
@async_test
async def test_a_star_allows_all_origins(origins):
    async with (
        site(origins=origins) as (sockets, _),
        TestClient(sockets, token="ann", headers={"origin": "https://other.example"}) as ann,
    ):
        await ann.join("room:1")


@pytest.mark.parametrize("separator", [", ", ","])
@async_test
async def test_token_arrives_if_the_server_does_not_split_the_subprotocols(separator):
    accepted = []

    async with site() as (sockets, _):

        async def server(scope, receive, send):
            async def record(event):
                accepted.append(event.get("subprotocol"))
                await send(event)

            joined = [separator.join(scope["subprotocols"])]
            await sockets({**scope, "subprotocols": joined}, receive, record)

        async with TestClient(server, token="ann") as ann:
            await ann.join("room")
            assert [*await sockets.presences("room")] == ["ann"]
    assert accepted[0] == "phoenix"
