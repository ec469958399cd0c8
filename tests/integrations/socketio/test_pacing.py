"""Emits wait for a server that lags, and a full inbox keeps the commands."""

import asyncio
import json

import pytest

pytest.importorskip("socketio", reason="python-socketio is not installed: pip install -e '.[dev]'")


from crdtpubsub import Config, Node, SyncNode
from crdtpubsub._runtime.clients import mailbox
from crdtpubsub.socketio import Manager
from crdtpubsub.socketio.base import EMITS
from tests.integrations.socketio.without_sockets import (
    BlockingServer,
    ends_listeners,
    servers,
)
from tests.support.coroutines import async_test
from tests.support.nodes import until, wait_until

pytestmark = pytest.mark.net

LIMIT = 2_000_000
TEXT = "x" * 20_000
FLOOD = 300
"""So many texts fill an inbox three times."""


@pytest.fixture(autouse=True)
def _small_inbox(monkeypatch):
    monkeypatch.setattr(mailbox, "MAX_PENDING_BYTES", LIMIT)


def events(server, eio_sid):
    """Return the first argument of each event of a client."""
    texts = [text for to, text in server.sent if to == eio_sid]
    return [json.loads(text[1:])[1] for text in texts if text.startswith("2")]


async def flood(emitter, **options):
    for number in range(FLOOD):
        await emitter.emit("row", (number, TEXT), **options)


def blocking_flood(emitter, **options):
    for number in range(FLOOD):
        emitter.emit("row", (number, TEXT), **options)


@pytest.mark.parametrize("emitter", ["server", "blocking write-only"])
@async_test
async def test_emits_wait_for_a_slow_server(emitter):
    async with servers("slow", "other") as (slow, other):
        await slow.connected("ann")
        slow.before_send = lambda: asyncio.sleep(0.002)  # the work
        if emitter == "server":
            await other.connected("bob")
            await flood(other)
        else:
            manager = Manager(write_only=True, name="other")
            await asyncio.to_thread(manager.participants)  # ends its discovery
            await asyncio.to_thread(blocking_flood, manager)
        await until(lambda: len(slow.sent) == FLOOD)
        assert events(slow, "ann") == [*range(FLOOD)]


@async_test
async def test_servers_that_emit_in_their_listeners_do_not_block_each_other():
    """The listener runs the handler of a `disconnect` that another process has sent."""
    async with servers("a", "b", "admin") as (a, b, admin):
        sids = []
        for server in (a, b):
            await server.connected("stays")
            sids.append(await server.connected("leaves"))

            async def on_disconnect(_sid, _reason=None, server=server):
                await flood(server)

            server.on("disconnect", on_disconnect)
        await asyncio.gather(*[admin.manager.disconnect(sid, "/") for sid in sids])
        for server in (a, b):
            await until(lambda x=server: sum(to == "stays" for to, _ in x.sent) == 2 * FLOOD)
            assert sorted(events(server, "stays")) == sorted([*range(FLOOD)] * 2)


@pytest.mark.parametrize("listens", [True, False], ids=["server", "write-only"])
@async_test
async def test_full_inbox_keeps_the_commands_in_order(listens, caplog):
    config = Config(resume_s=1.0)
    async with servers("busy", "admin", config=config) as (busy, admin):
        names = ("leaves", "enters", "closed", "disconnected")
        sid = {name: await busy.connected(name) for name in names}
        await busy.enter_room(sid["leaves"], "staff")
        await busy.enter_room(sid["closed"], "old")
        if listens:
            await admin.connected("admin")
        await admin.manager.participants()

        # The listener is stuck in a send, and the inbox overflows before and after each command.
        is_stuck, may_go_on = asyncio.Event(), asyncio.Event()

        async def get_stuck():
            is_stuck.set()
            await may_go_on.wait()

        busy.before_send = get_stuck
        await admin.emit("text", "before", room="staff")
        await is_stuck.wait()
        node = await Node.shared(name="busy", config=config)
        emits = (await Node.shared(name="admin", config=config)).scope("socketio.socketio")
        filler = json.dumps({"method": "emit", "event": "x", "data": [TEXT], "room": "nobody"})

        async def overflow():
            dropped = node.stats().counters["mailbox_dropped"]
            while node.stats().counters["mailbox_dropped"] < dropped + FLOOD:
                await emits.publish(EMITS, filler)
                await asyncio.sleep(0)

        await overflow()
        await admin.manager.leave_room(sid["leaves"], "/", "staff")
        await admin.manager.close_room("old")
        await overflow()
        await admin.manager.disconnect(sid["disconnected"], "/")
        await overflow()
        early = {"method": "emit", "event": "text", "data": ["early"], "room": "staff"}
        await emits.publish(EMITS, json.dumps({**early, "namespace": "/"}))
        await admin.manager.enter_room(sid["enters"], "/", "staff")
        await emits.node.flush()
        may_go_on.set()
        await until(lambda: not node.stats().counters["mailbox_bytes"])
        for room in ("staff", "old", None):
            await admin.emit("text", room or "all", room=room)
        await until(lambda: "all" in events(busy, "enters"))
        assert {name: events(busy, name) for name in names} == {
            "leaves": ["before", "all"],
            "enters": ["staff", "all"],
            "closed": ["all"],
            "disconnected": [],
        }
    assert "may have missed events" in caplog.text


@ends_listeners
def test_blocking_server_waits_for_a_slow_one():
    with SyncNode() as one, SyncNode() as two:
        fast, slow = BlockingServer(node=one), BlockingServer(node=two)
        for server in (fast, slow):
            server.manager.connect("ann", "/")
        blocking_flood(fast)
        wait_until(lambda: len(slow.sent) == FLOOD)
        assert events(slow, "ann") == [*range(FLOOD)]
    for server in (fast, slow):
        server.wait_for_listener()
