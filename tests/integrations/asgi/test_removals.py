"""`remove` keeps its place among the messages, and reaches a user whose join is under way."""

import asyncio
from contextlib import suppress

import pytest

from crdtpubsub import ClosedError, Node
from crdtpubsub._api.for_integrations.joining import silent_peers
from crdtpubsub.asgi import Channels, Join, Presence, PushError, TestClient, admissions, removals
from tests.integrations.asgi.client import browser
from tests.integrations.asgi.direct import Database, Raw, await_in_thread, by_token, site
from tests.integrations.asgi.workers import workers
from tests.integrations.gaps import signal_gap
from tests.integrations.pauses import paused, run_during_pause
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, nodes, until
from tests.support.systems import suspends

pytestmark = pytest.mark.net


@pytest.mark.parametrize("where", ["here", "there", "there, sharded"])
@async_test
async def test_a_join_under_way_is_authorized_again(where: str) -> None:
    database = Database()
    async with nodes(2) as made:
        given = [n.scope("s", sharded=True) for n in made] if "sharded" in where else made
        here, there = (Channels(database.authorize, node=node) for node in given)
        async with TestClient(here, token="eve") as eve:
            joining = asyncio.create_task(eve.join("staff"))
            await database.asked.wait()
            database.banned.add("eve")
            await (here if where == "here" else there).remove("staff", "eve")
            database.answered.set()
            with pytest.raises(PushError, match="unauthorized"):
                await joining
            assert database.queries == 2


@pytest.mark.parametrize(
    ("topic", "key", "queries"), [("staff", "ann", 2), ("staff", "eve", 1), ("other", "ann", 1)]
)
@async_test
async def test_a_user_without_a_ban_still_joins(topic: str, key: str, queries: int) -> None:
    database = Database()
    async with site(authorize=database.authorize) as (sockets, _):
        async with TestClient(sockets, token="ann") as ann:
            joining = asyncio.create_task(ann.join("staff"))
            await database.asked.wait()
            await sockets.remove(topic, key)
            await ann.push("phoenix", "heartbeat")
            database.answered.set()
            await joining
            await sockets.publish("staff", {"text": "hi"})
            assert await ann.receive("staff") == {"text": "hi"}
        assert database.queries == queries


@async_test
async def test_a_join_is_authorized_again_after_a_gap() -> None:
    database = Database()
    async with (
        site(authorize=database.authorize) as (sockets, node),
        TestClient(sockets, token="eve") as eve,
    ):
        joining = asyncio.create_task(eve.join("staff"))
        await database.asked.wait()
        database.banned.add("eve")
        signal_gap(node)
        await eve.push("phoenix", "heartbeat")
        database.answered.set()
        with pytest.raises(PushError, match="unauthorized"):
            await joining


@async_test
async def test_a_user_that_the_remover_does_not_list_yet_reads_nothing_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with nodes(2) as made:
        here, there = (Channels(by_token, node=node) for node in made)
        async with TestClient(here, token="eve") as eve:
            await eve.join("staff")
            monkeypatch.setattr(removals, "key_of", lambda _: None)
            await there.remove("staff", "eve")
            await there.publish("staff", {"text": "after the ban"})
            with pytest.raises(ClosedError, match="not in 'staff'"):
                await eve.receive("staff")


@async_test
async def test_authorize_can_remove_the_other_tabs_of_its_user() -> None:
    async def one_tab(join: Join) -> Presence | None:
        await sockets.remove(join.topic, join.token)
        return await by_token(join)

    async with (
        site(authorize=one_tab) as (sockets, _),
        TestClient(sockets, token="ann") as old,
        TestClient(sockets, token="ann") as new,
    ):
        await old.join("room")
        await new.join("room")
        await sockets.publish("room", {"text": "hi"})
        assert await new.receive("room") == {"text": "hi"}
        with pytest.raises(ClosedError):
            await old.receive("room")


@async_test
async def test_a_worker_that_does_not_confirm_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(removals, "CONFIRM_S", 0.05)
    async with nodes(2, config=PATIENT) as made:
        here, there = (Channels(by_token, node=node) for node in made)
        async with TestClient(here, token="eve") as eve:
            await eve.join("staff")
            await made[0].synced()
            assert "eve" in await there.presences("staff")
            with core_of(made[0]).lock:
                await_in_thread(there.remove("staff", "eve"))
                assert not silent_peers(made[1])  # or the next join would not wait for that worker
            assert "has not confirmed that 'eve' is removed" in caplog.text
            with pytest.raises(ClosedError):
                await eve.receive("staff")


@async_test
async def test_a_worker_whose_last_browser_has_just_left_is_not_logged(caplog):
    async with nodes(2, config=PATIENT) as made:
        sockets, worker = Channels(by_token, node=made[1]), made[0].client("worker")
        for _ in range(10):  # in most rounds, the removal crosses the news of the leave
            await worker.join(removals.REMOVALS, wait="all", timeout=WAIT_S)
            await worker.leave(removals.REMOVALS)
            await sockets.remove("staff", "eve")
    assert "has not confirmed" not in caplog.text


@async_test
async def test_a_removal_between_a_gap_and_the_rejoin_holds() -> None:
    async with (
        site() as (sockets, node),
        TestClient(sockets, token="eve") as eve,
        TestClient(sockets, token="ann") as ann,
    ):
        for user in (eve, ann):
            await user.join("staff")
        signal_gap(node)
        await until(lambda: not node.count("web:staff"))
        await sockets.remove("staff", "eve")
        await ann.join("staff")
        with suppress(ClosedError):
            await eve.join("staff")
        await sockets.publish("staff", {"n": 1})
        assert await ann.receive("staff") == {"n": 1}
        with pytest.raises(ClosedError):
            await eve.receive("staff")
        await eve.join("staff")  # by the user's own choice
        await sockets.publish("staff", {"n": 2})
        assert await eve.receive("staff") == {"n": 2}


@async_test
async def test_a_rejoin_survives_its_own_removal_of_other_tabs() -> None:
    async def one_tab(join: Join) -> Presence | None:
        await sockets.remove(join.topic, join.token)
        return await by_token(join)

    async with site(authorize=one_tab) as (sockets, node), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        signal_gap(node)
        await until(lambda: not node.count("web:room"))
        await ann.join("room")
        await sockets.publish("room", {})
        assert await ann.receive("room") == {}


@async_test
async def test_a_removal_does_not_outlast_the_refusal_of_the_rejoin() -> None:
    database = Database()
    database.answered.set()
    async with (
        site(authorize=database.authorize) as (sockets, node),
        TestClient(sockets, token="eve") as eve,
    ):
        await eve.join("room")
        signal_gap(node)
        await until(lambda: not node.count("web:room"))
        database.banned.add("eve")
        await sockets.remove("room", "eve")
        with pytest.raises(PushError, match="unauthorized"):
            await eve.join("room")
        database.banned.clear()
        await eve.join("room")
        await sockets.publish("room", {})
        assert await eve.receive("room") == {}


@async_test
async def test_a_worker_stops_waiting_for_browsers_that_do_not_rejoin(monkeypatch) -> None:
    monkeypatch.setattr(admissions, "REJOIN_S", 0.0)
    async with site() as (sockets, node), TestClient(sockets, token="eve") as eve:
        await eve.join("room")
        (rooms,) = sockets._service._rooms.values()
        signal_gap(node)
        await until(lambda: not node.count("web:room") and not rooms.rejoins._expected)
        await eve.close()
        await until(lambda: not sockets._service._rooms)


@pytest.mark.nightly
@suspends
@async_test
async def test_a_user_on_a_hidden_worker_stays_removed(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        workers(1) as (worker,),
        Node() as node,
        TestClient(sockets := Channels(by_token, node=node), token="bob") as bob,
        browser(worker.port, "/socket/websocket") as ann,
    ):
        await ann.join("room", name="Ann")
        await bob.join("other")
        await node.wait_for("web:room", timeout=WAIT_S)
        with paused(worker.pid):
            await until(lambda: not node.count("web:room"))
            await sockets.remove("room", "ann")
            assert "has not confirmed that 'ann' is removed" in caplog.text
            caplog.clear()
            async with Node() as script:
                await Channels(by_token, node=script).remove("room", "ann")
            assert "that 'ann' is removed from 'web:room': no answer from" in caplog.text
        await ann.until(lambda: ann.events("phx_error") or ann.events("phx_close"))
        await until(lambda: all(peer.state == "alive" for peer in node.peers()))
        await node.flush()
        if not ann.events("phx_close"):
            await ann.line.send('["2","2","room","phx_join",{"name":"Ann"}]')
        await ann.event("phx_close")


@async_test
async def test_browsers_cannot_join_the_channel_of_removals() -> None:
    async with site(prefix="crdt") as (sockets, node), TestClient(sockets, token="eve") as eve:
        with pytest.raises(PushError, match="invalid topic"):
            await eve.join(removals.REMOVALS.removeprefix("crdt"))
        await eve.join("room")
        await node.publish(removals.REMOVALS, "no removal")
        await sockets.publish("room", {})
        assert await eve.receive("room") == {}
        assert node.channels() == ("crdtroom",)


SETUP = """
import asyncio
from tests.integrations.asgi.app import channels

async def story():
    for number in range(2000):
        await channels.publish("room", {"n": number, "text": "x" * 1000})
    await channels.remove("room", "ann")
    await channels.publish("room", {"n": "later"})
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
@suspends
@async_test
async def test_remove_keeps_its_place_among_the_messages(is_new: bool) -> None:
    async with (
        workers(1) as (worker,),
        Node() as third,
        browser(worker.port, "/socket/websocket") as ann,
    ):
        await ann.join("room", name="Ann")
        await third.wait_for("web:room")
        start = "" if is_new else "asyncio.run(channels.presences('room'))"
        await run_during_pause(worker.pid, SETUP + start, "asyncio.run(story())")
        await ann.event("phx_close")
        await ann.push("phoenix", "heartbeat")
        events = [x[4].get("n", x[3]) for x in ann.frames if x[3] in {"message", "phx_close"}]
        assert events == [*range(2000), "phx_close"]
        await until(lambda: not third.count("web:room"))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["remove", "leave", "del_channel"])
@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_removal_waits_for_the_backlog_of_a_busy_worker(how: str, sharded: bool) -> None:
    async def story() -> None:
        for number in range(2000):
            await sockets.publish("room", {"n": number})
        if how == "leave":
            await scope.leave("web:room", *await scope.wait_for("web:room"))
            return
        await (sockets.remove("room", "ann") if how == "remove" else scope.del_channel("web:room"))
        await sockets.publish("room", {"n": "later"})

    async with nodes(1) as (node,):
        scope = node.scope("s", sharded=sharded)
        sockets = Channels(by_token, node=scope)
        async with Raw(sockets, "ann") as ann:
            await ann.join("room")
            await_in_thread(story())
            await until(lambda: ann.events("phx_close"))
            assert [event["n"] for event in ann.events("message")] == [*range(2000)]
