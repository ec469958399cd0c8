"""`remove` keeps its place among the messages, and reaches a user whose join is under way."""

import asyncio
from contextlib import suppress
from weakref import WeakSet

import pytest

from crdtpubsub import ClosedError
from crdtpubsub.asgi import Channels, PushError, TestClient, admissions, removals
from tests.integrations.asgi.direct import Database, Raw, await_in_thread, by_token, site
from tests.integrations.asgi.logouts import is_served
from tests.integrations.gaps import signal_gap
from tests.integrations.silence import silent_nodes
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_a_join_is_authorized_again_after_a_gap():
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
async def test_authorize_can_remove_the_other_tabs_of_its_user():
    async def one_tab(join):
        await sockets.remove(join.topic, join.token)
        return await by_token(join)

    async with (
        site(authorize=one_tab) as (sockets, node),
        TestClient(sockets, token="ann") as old,
        TestClient(sockets, token="ann") as new,
    ):
        await old.join("room")
        await new.join("room")
        await sockets.publish("room", {"text": "hi"})
        assert await new.receive("room") == {"text": "hi"}
        with pytest.raises(ClosedError):
            await old.receive("room")

        signal_gap(node)  # a rejoin survives its own removal too
        await until(lambda: not node.count("web:room"))
        await new.join("room")
        assert await is_served(new, sockets)


@async_test
async def test_a_worker_whose_last_browser_has_just_left_is_not_logged(caplog):
    async with nodes(2) as made:
        sockets, worker = Channels(by_token, node=made[1]), made[0].client("worker")
        for _ in range(10):  # in most rounds, the removal crosses the news of the leave
            await worker.join(removals.REMOVALS, wait="all", timeout=WAIT_S)
            await worker.leave(removals.REMOVALS)
            await sockets.remove("staff", "eve")
    assert "has not confirmed" not in caplog.text


@async_test
async def test_a_removal_between_a_gap_and_the_rejoin_holds():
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
async def test_a_removal_does_not_outlast_the_refusal_of_the_rejoin():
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
async def test_a_worker_forgets_browsers_that_do_not_rejoin(monkeypatch):
    monkeypatch.setattr(admissions, "REJOIN_S", 0.0)
    rejoins, sockets = admissions.Rejoins(), WeakSet([socket := asyncio.Event()])
    rejoins.expect("web:room", {socket: "eve"})
    del socket
    assert sockets
    await until(lambda: not sockets)


@async_test
async def test_browsers_cannot_join_the_channel_of_removals():
    async with site(prefix="crdt") as (sockets, node), TestClient(sockets, token="eve") as eve:
        with pytest.raises(PushError, match="invalid topic"):
            await eve.join(removals.REMOVALS.removeprefix("crdt"))
        await eve.join("room")
        await node.publish(removals.REMOVALS, "no removal")
        await sockets.publish("room", {})
        assert await eve.receive("room") == {}
        assert node.channels() == ("crdtroom",)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "sharded"), [("remove", False), ("leave", True), ("del_channel", False)]
)
@async_test
async def test_removal_waits_for_the_backlog_of_a_busy_worker(how, sharded):
    async def story():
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


async def publish_and_remove(sockets):
    for number in range(20):
        await sockets.publish("room", {"number": number})
        await asyncio.sleep(0)
    await sockets.remove("room", "ann")
    await sockets.disconnect("ann")
    await sockets.close_topic("room")


@pytest.mark.parametrize("ending", ["browser", "topic", "worker", "drain"])
@async_test
async def test_messages_and_removals_for_a_browser_that_ends_cause_no_report(ending, caplog):
    async with silent_nodes(3, caplog) as made:
        sender, worker, other = (Channels(by_token, node=node) for node in made)
        async with TestClient(other, token="bob") as bob, TestClient(worker, token="ann") as ann:
            await bob.join("lobby")
            await ann.join("room")
            await sender.publish("room", {"number": -1})
            assert await ann.receive("room") == {"number": -1}
            end = {
                "browser": ann.close,
                "topic": lambda: ann.leave("room"),
                "worker": made[1].close,
                "drain": made[1].drain,
            }[ending]
            await asyncio.gather(publish_and_remove(sender), end())
            await publish_and_remove(sender)
            await sender.publish("lobby", {"number": 0})
            assert await bob.receive("lobby") == {"number": 0}
