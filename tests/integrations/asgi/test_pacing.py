"""Publishers wait for a worker that lags, but not for a browser; a full backlog keeps removals."""

import asyncio

import pytest

from crdtpubsub import Config
from crdtpubsub.asgi import Channels, TestClient, rooms
from crdtpubsub.asgi.outbox import BrowserOutbox
from tests.integrations.asgi.direct import Raw, by_token, site
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

TEXT = "x" * 20_000
FLOOD = 300
"""So many texts fill the backlog three times."""


@pytest.fixture(autouse=True)
def _small_backlog(monkeypatch):
    monkeypatch.setattr(rooms, "QUEUE_BYTES", 2_000_000)


async def flood(sockets):
    for number in range(FLOOD):
        await sockets.publish("room", {"number": number, "text": TEXT})


def numbers(browser):
    return [payload["number"] for payload in browser.events("message")]


@pytest.mark.parametrize("publisher", ["same worker", "other process"])
@async_test
async def test_publisher_waits_for_a_slow_worker(publisher, monkeypatch):
    deliver = rooms.Room.deliver

    async def deliver_slowly(room, message):
        await asyncio.sleep(0.002)  # the work
        await deliver(room, message)

    monkeypatch.setattr(rooms.Room, "deliver", deliver_slowly)
    async with nodes(2) as (here, there):
        sockets = Channels(by_token, node=here)
        async with Raw(sockets, "ann") as ann:
            await ann.join("room")
            await flood(sockets if publisher == "same worker" else Channels(by_token, node=there))
            await until(lambda: len(numbers(ann)) == FLOOD)
            assert numbers(ann) == [*range(FLOOD)]


@async_test
async def test_stalled_browser_slows_nobody_and_is_closed():
    async with site() as (sockets, _), Raw(sockets, "ann") as ann, Raw(sockets, "bob") as bob:
        await ann.join("room")
        await bob.join("room")
        bob.is_reading.clear()
        await asyncio.wait_for(flood(sockets), WAIT_S)
        await until(lambda: len(numbers(ann)) == FLOOD)
        bob.is_reading.set()
        await until(lambda: bob.close_code == 1013)
        assert (await ann.presences("room", 1)).keys() == {"ann"}


@pytest.mark.parametrize("command", ["remove", "disconnect"])
@async_test
async def test_full_backlog_keeps_a_removal(command, monkeypatch):
    is_stuck, may_go_on = asyncio.Event(), asyncio.Event()

    async def get_stuck(_room, _message):
        is_stuck.set()
        await may_go_on.wait()

    monkeypatch.setattr(rooms.Room, "deliver", get_stuck)
    async with (
        nodes(1, config=Config(resume_s=1.0)) as (node,),
        Raw(sockets := Channels(by_token, node=node), "ann") as ann,
    ):
        await ann.join("room")
        await sockets.publish("room", {})
        await is_stuck.wait()

        def counter(name):
            return node.stats().counters[name]

        async def overflow():
            dropped = counter("mailbox_dropped")
            while counter("mailbox_dropped") < dropped + FLOOD:
                await sockets.publish("room", {"text": TEXT})

        await overflow()
        if command == "remove":
            await sockets.remove("room", "ann", reason="banned", confirm=WAIT_S)
        else:
            await sockets.disconnect("ann", confirm=WAIT_S)
        await overflow()
        may_go_on.set()
        if command == "remove":
            await until(lambda: ann.events("phx_error") and not counter("mailbox_bytes"))
            ann.send("room", "phx_join")
            await until(lambda: ann.events("phx_close"))
            assert ann.events("phx_close") == [{"reason": "banned"}]
        else:
            await until(lambda: ann.close_code == 3000)


@async_test
async def test_a_burst_to_a_small_room_lets_other_tasks_run(monkeypatch):
    monkeypatch.setattr(rooms, "SENDS_MAX", 4)
    sends, put = [0], BrowserOutbox.put  # for each loop iteration

    def count(outbox, frame):
        sends[-1] += 1
        put(outbox, frame)

    async with site() as (sockets, node), TestClient(sockets, token="ann") as ann:
        await ann.join("room:1")
        monkeypatch.setattr(BrowserOutbox, "put", count)
        for number in range(40):
            await node.publish("web:room:1", {"number": number})
        while sum(sends) < 40:
            sends.append(0)
            await asyncio.sleep(0)
        assert max(sends) <= 2 * rooms.SENDS_MAX
        assert [(await ann.receive("room:1"))["number"] for _ in range(40)] == list(range(40))
