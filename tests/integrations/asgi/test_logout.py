"""`disconnect`, `close_topic` and their reasons end a browser's access on every worker."""

import asyncio
from contextvars import Context
from enum import Enum

import pytest

from crdtpubsub import ClosedError
from crdtpubsub.asgi import Channels, Presence, PushError, TestClient, replies
from tests.integrations.asgi.direct import Database, Raw, by_token, site
from tests.integrations.asgi.logouts import (
    CALLS,
    each_call,
    each_call_and_kind,
    each_kind,
    ended,
    is_served,
    three_workers,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, draining, until

pytestmark = pytest.mark.net


@each_kind
@async_test
async def test_disconnect_closes_each_socket_of_the_user_and_no_other(kind):
    async def authorize(join):
        return Presence(join.token, visible=join.topic != "unlisted")

    async with (
        three_workers(kind, authorize) as (one, two, script),
        Raw(one, "eve") as phone,
        Raw(two, "eve") as laptop,
        Raw(two, "eve") as idle,
        Raw(two, "ann") as ann,
        Raw(shop := Channels(authorize, prefix="web:shop:", node=two.node), "eve") as tab,
    ):
        for page in (phone, idle, ann, tab):
            await page.join("room")
        await laptop.join("unlisted")
        await idle.leave("room")  # it could rejoin with the cookie of its handshake
        await script.presences("room")
        for number in range(50):
            await script.publish("room", {"n": number})
        await script.disconnect("eve")
        await script.publish("room", {"n": "later"})
        assert [await page.disconnected() for page in (phone, laptop, idle)] == [3000] * 3
        assert phone.events("message") == [{"n": number} for number in range(50)]
        assert phone.events("phx_close") == []  # or the client would not rejoin
        assert (await ann.presences("room", 1)).keys() == {"ann"}
        assert await is_served(ann, script)
        assert await is_served(tab, shop)


@each_kind
@async_test
async def test_close_topic_follows_earlier_events_and_spares_the_rest(kind):
    reason = '<b>"closed"</b>\n\u2028 ]},🎉'
    async with (
        three_workers(kind) as (one, two, script),
        Raw(one, "eve") as eve,
        Raw(two, "ann") as ann,
        one.node.subscribe("web:room") as archive,
    ):
        for page in (eve, ann):
            await page.join("room")
            await page.join("other")
        for number in range(50):
            await script.publish("room", {"n": number})
        await script.close_topic("room", reason)
        await script.publish("room", {"n": 50})
        for page in (eve, ann):
            assert await page.removed("room") == reason
            with pytest.raises(PushError, match="unmatched topic"):
                await page.push("room", "message", {"n": "ignored the close"})
            assert await is_served(page, script, "other")
            assert page.events("message") == [{"n": number} for number in range(50)]
            assert page.events("phx_close") == [{"reason": reason}]
        assert [(await archive.get(timeout=WAIT_S)).data["n"] for _ in range(51)] == [*range(51)]
        await until(lambda: one.node.count("web:room") == 1)  # the archive stays


@each_call_and_kind
@async_test
async def test_a_join_under_way_is_authorized_again(call, kind):
    database = Database()
    async with (
        three_workers(kind, database.authorize) as (worker, script, _),
        TestClient(worker, token="eve") as eve,
    ):
        joining = asyncio.create_task(eve.join("room"))
        await database.asked.wait()
        database.banned.add("eve")
        await CALLS[call](script)
        database.answered.set()
        with pytest.raises(PushError, match="unauthorized"):
            await joining
        assert database.queries == 2


@async_test
async def test_authorize_can_disconnect_the_other_devices_of_its_user():
    async def one_device(join):
        await sockets.disconnect(join.token)
        return await by_token(join)

    async with (
        site(authorize=one_device) as (sockets, _),
        TestClient(sockets, token="ann") as old,
        TestClient(sockets, token="ann") as new,
    ):
        await old.join("room")
        await asyncio.gather(*[new.join(topic) for topic in ("room", "a", "b", "c")])
        assert await old.disconnected() == 3000
        assert await is_served(new, sockets)


@async_test
async def test_disconnect_finds_a_socket_by_the_key_of_an_earlier_topic():
    async def authorize(join):
        return Presence(join.token if join.topic == "private" else "guest")

    async with site(authorize=authorize) as (sockets, _), TestClient(sockets, token="eve") as eve:
        await eve.join("private")
        await eve.leave("private")
        with pytest.raises(ClosedError):
            await eve.removed("private")  # a leave is no removal
        await eve.join("lobby")
        await sockets.disconnect("eve")
        assert await eve.disconnected() == 3000


@async_test
async def test_a_join_that_is_always_overtaken_is_not_called_unauthorized():
    async def authorize(join):
        await asyncio.create_task(sockets.disconnect(join.token), context=Context())
        return await by_token(join)

    async with site(authorize=authorize) as (sockets, _), TestClient(sockets, token="ann") as ann:
        with pytest.raises(PushError, match="access keeps changing"):
            await ann.join("room")


@async_test
async def test_a_client_that_ignores_the_disconnect_can_neither_read_nor_push():
    async with site() as (sockets, _), Raw(sockets, "eve") as eve, Raw(sockets, "ann") as ann:
        for page in (eve, ann):
            await page.join("room")
        eve.ignores_close = True
        await sockets.disconnect("eve")
        await until(lambda: eve.close_code == 3000)
        seen = len(eve.frames)
        eve.send("room", "phx_join")
        eve.send("room", "message", {"text": "still here"})
        await until(eve.unread.empty)
        assert await is_served(ann, sockets)
        assert (ann.events("message"), len(eve.frames)) == ([], seen)
        assert (await sockets.presences("room")).keys() == {"ann"}


@each_call
@async_test
async def test_a_handler_that_removes_its_own_user_is_answered_first(call, monkeypatch):
    monkeypatch.setattr(replies, "BRIEF_S", 0)
    async with site() as (sockets, node), Raw(sockets, "eve") as eve:

        @sockets.on("quit")
        async def quit_room(push):
            await CALLS[call](sockets)
            await until(lambda: not node.count("web:room"))
            await sockets.publish("room", {"text": "later"}, confirm=WAIT_S)
            return {"done": True}

        await eve.join("room")
        eve.send("room", "quit")
        eve.send("room", "quit")  # its refusal follows the close
        await ended(eve, call)
        last = ["phx_reply"] if call == "disconnect" else ["phx_reply", "phx_close"]
        assert [frame[3] for frame in eve.frames[2:4]] == last
        assert eve.replies()[0] == "ok"


@async_test
async def test_draining_worker_serves_its_browsers_and_their_logouts():
    async with three_workers() as (one, _, script), TestClient(one, token="eve") as eve:
        await eve.join("room")
        async with draining(one.node):
            with pytest.raises(PushError, match="shutting down"):
                await eve.join("lobby")
            assert [*await script.presences("room")] == ["eve"]
            await script.disconnect("eve")
            assert await eve.disconnected() == 3000


@async_test
async def test_a_task_that_authorize_has_started_can_disconnect_its_user():
    has_joined, watchdogs = asyncio.Event(), []

    async def watchdog():
        await has_joined.wait()
        await sockets.disconnect("ann")

    async def authorize(join):
        watchdogs.append(asyncio.create_task(watchdog()))
        return await by_token(join)

    async with site(authorize=authorize) as (sockets, _), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        has_joined.set()
        assert await ann.disconnected() == 3000
        await asyncio.gather(*watchdogs)


@async_test
async def test_enum_members_count_as_their_values():
    names = Enum("Names", {"ROOM": "room", "BOT": "bot"}, type=str)

    async def authorize(join):
        return Presence(names.BOT)

    async with site(authorize=authorize) as (sockets, _), TestClient(sockets) as bot:
        await bot.join("room")
        assert await sockets.presences(names.ROOM) == {"bot": [{}]}
        await sockets.remove(names.ROOM, names.BOT)
        assert await bot.removed("room") is None
