"""One connection cannot harm another, and what is over a limit is refused at once."""

import asyncio
import logging
from collections import Counter
from contextvars import ContextVar
from time import monotonic
from unittest.mock import Mock

import pytest

from crdtpubsub import Config
from crdtpubsub.asgi import Channels, PushError, connection, frames, inbox
from tests.integrations.asgi.direct import Raw, by_token, site
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

NUMBERS = '{"a":[' + ",".join(["1e15"] * 13_000) + "]}"


class Clock:
    """The time of the rate limits, which stands still. A frame waits until the test advances it."""

    def __init__(self):
        self.now = 0.0

    async def sleep(self, delay_s):
        due_at = self.now + delay_s
        await asyncio.sleep(0)
        while self.now < due_at:  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in (connection, inbox):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    tools = {"sleep": clock.sleep, "create_task": asyncio.create_task}
    monkeypatch.setattr(inbox, "asyncio", type("asyncio", (), tools))
    return clock


async def joined(client, clock, *topics):
    """Join, and restore the whole burst."""
    for topic in topics:
        await client.join(topic)
    clock.now += 64


async def all_read(client):
    assert await client.push("phoenix", "heartbeat") == {}


@async_test
async def test_frames_above_the_rate_wait_half_a_second_or_are_refused(clock):
    async with site(events_per_s=16) as (sockets, _), Raw(sockets, "ann") as ann:
        await joined(ann, clock, "room")
        for n in range(40):
            ann.send("room", "message", {"n": n})
        await until(lambda: len(ann.replies()) == 32)
        assert Counter(ann.replies()) == {"ok": 17, "too many events": 15}
        await all_read(ann)
        clock.now += 0.5
        await until(lambda: len(ann.events("message")) == 25)
        assert [one["n"] for one in ann.events("message")] == list(range(25))
        assert Counter(ann.replies()) == {"ok": 25, "too many events": 15}


@async_test
async def test_a_leave_is_never_refused(clock):
    async with site(events_per_s=4) as (sockets, _), Raw(sockets, "ann") as ann:
        await joined(ann, clock, "room")
        for _ in range(10):
            ann.send("room", "message")
        ann.send("room", "phx_leave")
        await all_read(ann)
        assert "too many events" in ann.replies()
        clock.now += 1
        await until(lambda: ann.events("phx_close"))


@async_test
async def test_only_the_latest_of_the_frames_that_wait_is_handled(clock):
    options = {"relay": ["message", "cursor"], "latest": ["cursor"], "events_per_s": 8}
    async with site(**options) as (sockets, _), Raw(sockets, "ann") as ann:
        await joined(ann, clock, "room")
        for x in range(9):  # the burst
            await ann.push("room", "cursor", {"x": x})
            await ann.receive("room", "cursor")
        for x in range(100):
            ann.send("room", "cursor", {"x": x})
        await all_read(ann)
        clock.now += 5 / 8
        assert await ann.receive("room", "cursor") == {"x": 99, "from": "ann"}
        assert Counter(ann.replies()) == {"ok": 1, "superseded": 99}
        assert len(ann.events("cursor")) == 10


@async_test
async def test_latest_events_do_not_crowd_out_others(clock, monkeypatch):
    monkeypatch.setattr(connection, "READERS_FREE", 1 / 60)  # as in a room of 6,000
    options = {"relay": ["message", "typing"], "latest": ["typing"]}
    async with site(**options) as (sockets, _), Raw(sockets, "ann") as ann:
        await joined(ann, clock, "room")
        for _ in range(2):
            await ann.push("room", "typing")
        for event in ("typing", "message"):
            ann.send("room", event)
        await all_read(ann)
        clock.now += 1
        await until(lambda: len(ann.replies()) == 2)
        assert ann.replies() == ["ok", "ok"]


@async_test
async def test_a_page_joins_all_its_topics_at_once_under_a_low_rate(clock):
    async with site(events_per_s=2, topics_max=30) as (sockets, _), Raw(sockets, "ann") as ann:
        for n in range(30):
            ann.send(f"room:{n}", "phx_join")
        await until(lambda: len(ann.replies()) == 30)
        assert ann.replies() == ["ok"] * 30
        for _ in range(10):
            ann.send("room:0", "phx_join")
        await all_read(ann)
        assert "too many events" in ann.replies()
        clock.now += 1


@async_test
async def test_a_long_frame_that_supersedes_a_short_one_is_charged(clock):
    async with site(latest=["message"]) as (sockets, _), Raw(sockets, "ann") as ann:
        await joined(ann, clock, "room")
        ann.send("room", "message")
        ann.send("room", "message", NUMBERS)
        assert "a" in await ann.receive("room")
        for _ in range(2):  # the first still waits when the second arrives
            ann.send("room", "message")
            await all_read(ann)
        assert ann.replies() == ["superseded", "ok", "superseded"]
        clock.now += 64


@pytest.mark.parametrize(
    ("token", "event", "is_long"),
    [
        ("ann", "message", False),
        ("ann", "message", True),
        ("ann", "cursor", True),
        ("ann", "phx_join", False),
        ("ann", "phx_join", True),
        (None, "phx_join", False),
        ("ann", "phx_leave", False),
        (None, "message", True),
        (None, "phx_join", True),
        (None, "heartbeat", False),
    ],
)
@async_test
async def test_a_flood_is_closed_with_little_work_in_each_turn(
    clock, monkeypatch, token, event, is_long
):
    turns, peek = [0], frames.peek

    def count_frame(data):
        turns[-1] += 1
        return peek(data)

    options = {"relay": ["message", "cursor"], "latest": ["cursor"], "events_per_s": 4}
    async with site(**options) as (sockets, _), Raw(sockets, token) as eve:
        if token:
            await joined(eve, clock, "room")
        monkeypatch.setattr(frames, "peek", count_frame)
        monkeypatch.setattr(frames, "parsed", parse := Mock(wraps=frames.parsed))
        topic = "phoenix" if event == "heartbeat" else "room"
        for _ in range(500):
            eve.send(topic, event, NUMBERS if is_long else "{}")
        while eve.close_code is None and not eve.unread.empty():
            turns.append(0)
            await asyncio.sleep(0)
        await until(lambda: eve.close_code and eve.unread.empty())  # a server would keep the rest
        assert eve.close_code == 1008
        assert max(turns) == (1 if is_long else 16)
        assert not is_long or parse.call_count < 3
        clock.now += 64


@async_test
async def test_a_slow_handler_holds_up_only_its_topic(clock):
    async with site(events_per_s=16) as (sockets, _), Raw(sockets, "ann") as ann:
        started, done = asyncio.Event(), asyncio.Event()

        @sockets.on("export")
        async def export(push):
            started.set()
            await done.wait()

        await joined(ann, clock, "board", "chat")
        ann.send("board", "export")
        await started.wait()
        for n in range(40):  # within the rate
            ann.send("board", "message", {"n": n})
            await all_read(ann)
            clock.now += 1
        assert ann.replies() == ["topic busy"] * 8
        assert await ann.push("chat", "message", {"n": "chat"}) == {}
        done.set()
        assert [(await ann.receive("board"))["n"] for _ in range(32)] == list(range(32))


@async_test
async def test_heartbeats_keep_a_connection_open_and_a_silent_one_is_closed(clock, monkeypatch):
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: monotonic() + clock.now)
    async with (
        site(idle_s=600) as (sockets, _),
        Raw(sockets, "ann") as ann,
        Raw(sockets, "bob") as bob,
    ):
        await ann.join("room")
        await bob.join("room")
        for _ in range(3):
            clock.now += 300
            await all_read(ann)
        assert await bob.disconnected() == 1001
        assert (await ann.presences("room", 1)).keys() == {"ann"}


@async_test
async def test_a_malformed_payload_of_a_long_frame_closes_the_connection():
    async with site() as (sockets, _), Raw(sockets, "ann") as ann:
        await ann.join("room")
        ann.send("room", "message", "{" * 1000)
        await until(lambda: ann.close_code)
        assert ann.close_code == 1007


@pytest.mark.parametrize("failure", [None, RuntimeError, asyncio.CancelledError])
@async_test
async def test_middleware_around_send_ends_only_its_connection(failure):
    tenant = ContextVar[str]("tenant")
    async with site() as (sockets, node):

        async def guarded(scope, receive, send):
            async def guarded_send(event):
                if "stuck" in event.get("text", ""):
                    if failure is not None:
                        raise failure
                    async with asyncio.timeout(0):
                        await asyncio.Event().wait()
                await asyncio.sleep(0)
                assert tenant.get() == "shop"
                await send(event)

            tenant.set("shop")
            await sockets(scope, receive, guarded_send)

        async with Raw(guarded, "ann") as ann, Raw(sockets, "bob") as bob:
            await ann.join("room")
            await bob.join("room")
            await sockets.publish("room", {"text": "stuck"})
            await until(lambda: ann.close_code and node.count("web:room") == 1)
            assert ann.close_code == 1011
            await sockets.publish("room", {"text": "next"})
            assert [(await bob.receive("room"))["text"] for _ in range(2)] == ["stuck", "next"]
            assert bob.events("phx_error") == []


@async_test
async def test_traceback_of_authorize_is_shown_without_a_log_handler(monkeypatch, capsys):
    async def authorize(_):
        raise LookupError("no such table")

    async with site(authorize=authorize) as (sockets, _), Raw(sockets, "ann") as ann:
        for handlers, count in ((logging.root.handlers, 0), ([], 1)):
            with monkeypatch.context() as patch:
                patch.setattr(logging.root, "handlers", handlers)
                with pytest.raises(PushError, match="internal error"):
                    await ann.join("room")
            assert capsys.readouterr().err.count("LookupError: no such table") == count


@async_test
async def test_new_topic_past_a_peers_member_limit_fails_and_spares_the_others(caplog):
    config = Config(owner_members_max=3)
    async with nodes(2, config=config) as (node, _):
        sockets = Channels(authorize=by_token, relay=["message"], node=node)
        async with Raw(sockets, "ann") as ann:
            await ann.join("room")  # three members: for removals, for the room, and Ann
            await node.synced(timeout=WAIT_S)
            with pytest.raises(PushError):
                await ann.join("hall")
            await ann.push("room", "message", {"n": 1})
            await until(lambda: ann.events("message"))
    assert "owner_members_max" in caplog.text
