"""Emits wait for a server that lags, and a full inbox keeps the commands."""

import asyncio
import json

import pytest

pytest.importorskip("socketio", reason="python-socketio is not installed: pip install -e '.[dev]'")


from crdtpubsub import Config, Node
from crdtpubsub._runtime.clients import mailbox
from crdtpubsub.socketio import Manager
from crdtpubsub.socketio.base import EMITS
from tests.integrations.socketio.without_sockets import servers
from tests.support.coroutines import async_test
from tests.support.nodes import until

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
