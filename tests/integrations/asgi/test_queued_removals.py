"""A removal stops the user's events at once, although it waits behind a backlog."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from crdtpubsub.asgi import Channels, rooms
from tests.integrations.asgi.direct import Raw, await_in_thread, by_token
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

REMOVALS = {
    "remove": lambda sockets: sockets.remove("room", "ann", confirm=WAIT_S),
    "close_topic": lambda sockets: sockets.close_topic("room", confirm=WAIT_S),
    "disconnect": lambda sockets: sockets.disconnect("ann", confirm=WAIT_S),
}


class Worker:
    """Delivers no message to its browsers until `may_deliver` is set."""

    def __init__(self, node, monkeypatch):
        self.node = node
        self.sockets = Channels(by_token, relay=["say"], node=node)
        self.handled: list[tuple[str, str]] = []
        self.is_stuck = asyncio.Event()
        self.may_deliver = asyncio.Event()
        deliver = rooms.Room.deliver

        async def deliver_later(room, message):
            self.is_stuck.set()
            await self.may_deliver.wait()
            await deliver(room, message)

        @self.sockets.on("save")
        async def save(push):
            self.handled.append((push.presence.key, push.topic))

        monkeypatch.setattr(rooms.Room, "deliver", deliver_later)


@asynccontextmanager
async def staged(monkeypatch, count=1):
    async with nodes(count) as cluster:
        worker = Worker(cluster[0], monkeypatch)
        async with Raw(worker.sockets, "ann") as ann, Raw(worker.sockets, "bob") as bob:
            await ann.join("room")
            await bob.join("room")
            await bob.join("hall")
            await cluster[-1].converged(timeout=WAIT_S)
            yield worker, Channels(by_token, node=cluster[-1]), ann, bob


@pytest.mark.parametrize(
    ("event", "place", "count"),
    [("say", "in the queue", 1), ("save", "in the batch that is being read", 2)],
)
@pytest.mark.parametrize("how", REMOVALS)
@async_test
async def test_no_event_is_handled_after_the_removal(how, event, place, count, monkeypatch):
    async def publish_and_remove():
        await script.publish("room", {"text": "earlier"})
        await REMOVALS[how](script)
        await script.publish("room", {"text": "later"})

    async with staged(monkeypatch, count) as (worker, script, ann, bob):
        if place == "in the queue":
            await script.publish("hall", {})
            await worker.is_stuck.wait()
            await publish_and_remove()
        else:
            await_in_thread(publish_and_remove())
            await worker.is_stuck.wait()
        ann.send("room", event)
        await ann.push("phoenix", "heartbeat")
        await bob.push("hall", "save")  # other users do not wait
        worker.may_deliver.set()
        await until(lambda: ann.events("phx_close") or ann.close_code)
        await worker.sockets.publish("hall", {}, "end")
        await until(lambda: bob.events("end") and (ann.replies() or ann.close_code))
        assert worker.handled == [("bob", "hall")]
        assert bob.events("say") == []
        assert "ok" not in ann.replies()
        assert ann.events("message") == [{"text": "earlier"}]
