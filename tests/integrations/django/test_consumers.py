"""Consumers of Django Channels that end in whatever way, and those that live long."""

import asyncio
import gc
import threading
from functools import partial
from itertools import chain, repeat
from time import monotonic
from typing import ClassVar, Final
from unittest.mock import AsyncMock, Mock, patch

import pytest
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import channel_layers, get_channel_layer
from channels.testing import WebsocketCommunicator
from channels.utils import await_many_dispatch

from crdtpubsub import Client, ClosedError
from crdtpubsub._runtime.reports.throttle import SUBJECTS_MAX
from crdtpubsub.django import inbox, local
from crdtpubsub.django.addressing import READERS
from tests.integrations.django.helpers import (
    DAY_S,
    HELLO,
    got,
    joined,
    scope_of,
    server,
    swept,
    wait_until_empty,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.processes.cluster import until

pytestmark = pytest.mark.net

EXPIRY_S: Final = 60.0


@pytest.fixture(autouse=True)
def _sweep_often(monkeypatch):
    monkeypatch.setattr(local, "SWEEP_S", 0.02)


class Chat(AsyncJsonWebsocketConsumer):
    """A consumer that never leaves its group by itself."""

    groups: ClassVar[list[str]] = []
    began, done = asyncio.Event(), asyncio.Event()

    async def connect(self):
        await self.channel_layer.group_add("room", self.channel_name)
        await self.accept()

    async def receive_json(self, content, **_):
        if content == "fail":
            raise RuntimeError
        if content == "ask":
            reply_to = await self.channel_layer.new_channel()
            await self.send_json(reply_to)
            content = (await self.channel_layer.receive(reply_to))["text"]
        await self.channel_layer.group_send("room", {"type": "chat.message", "text": content})

    async def chat_message(self, event):
        if event["text"] == "work":
            Chat.began.set()
            await Chat.done.wait()
        await self.send_json(event["text"])


async def connected():
    socket = WebsocketCommunicator(Chat.as_asgi(), "/")
    assert (await socket.connect(timeout=WAIT_S))[0]
    return socket


async def said(socket, text):
    """Return whether `text` is the next message to the browser."""
    return bool(await socket.receive_json_from(timeout=WAIT_S) == text)


@pytest.mark.parametrize("setting", ["capacity", "expiry"])
@async_test
async def test_busy_consumer_that_loses_messages_is_a_warning(setting, later, caplog):
    """The sender is another process."""
    channel_layers.set("default", server(**{setting: 100 if setting == "capacity" else EXPIRY_S}))
    Chat.began, Chat.done = asyncio.Event(), asyncio.Event()
    socket, sender = await connected(), server(1)
    await socket.send_json_to("work")
    await asyncio.wait_for(Chat.began.wait(), WAIT_S)
    for number in range(110 if setting == "capacity" else 5):
        await sender.group_send("room", {"type": "chat.message", "text": number})
    if setting == "expiry":
        later(EXPIRY_S + 1)
        Chat.done.set()
    await until(lambda: bool(caplog.records))
    Chat.done.set()
    await socket.disconnect(timeout=WAIT_S)
    [record] = caplog.records
    assert record.levelname == "WARNING"
    assert f"raise {setting} in the CONFIG" in record.getMessage()


@async_test
async def test_a_consumer_that_ended_leaves_its_groups(later):
    one, other = await connected(), await connected()
    layer = get_channel_layer()
    assert len(await layer.group_channels("room")) == 2
    await one.disconnect(timeout=WAIT_S)
    later(inbox.GONE_S)

    async def alone():
        return len(await layer.group_channels("room")) == 1

    await until(alone)
    await other.send_json_to("hello")
    assert await said(other, "hello")
    await other.disconnect(timeout=WAIT_S)
    later(2 * inbox.GONE_S)
    await wait_until_empty(layer, "room")


@async_test
async def test_a_consumer_that_failed_leaves_its_groups(later):
    """Channels does not cancel `receive` after an error of the other task."""
    layer = get_channel_layer()

    async def broken_socket():
        await asyncio.sleep(0)
        raise ConnectionError

    async def consumer():
        receive = partial(layer.receive, await joined(layer, "room"))
        await await_many_dispatch([broken_socket, receive], print)

    with pytest.raises(ConnectionError):
        await asyncio.create_task(consumer())
    await swept()
    later(inbox.GONE_S)
    await wait_until_empty(layer, "room")


@async_test
async def test_live_consumer_never_expires(later):
    socket = await connected()
    layer = get_channel_layer()
    later(DAY_S)
    await swept()
    await layer.group_send("room", {"type": "chat.message", "text": "hello"})
    assert await said(socket, "hello")
    Chat.began, Chat.done = asyncio.Event(), asyncio.Event()
    await layer.group_send("room", {"type": "chat.message", "text": "work"})
    await Chat.began.wait()
    later(2 * DAY_S)
    await swept()
    assert len(await layer.group_channels("room")) == 1
    await layer.group_send("room", {"type": "chat.message", "text": "after"})
    Chat.done.set()
    assert await said(socket, "work")
    assert await said(socket, "after")
    await socket.disconnect(timeout=WAIT_S)


async def poll_once(layer, channel):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(layer.receive(channel), 0.001)


async def lapsed(layer, later, *groups):
    """Return a listener that has joined these groups, and then has not read for `expiry`."""
    channel = await asyncio.create_task(layer.new_channel())
    for group in groups:
        await layer.group_add(group, channel)
    later(inbox.monotonic() - monotonic() + EXPIRY_S + 1)
    await swept()
    assert channel not in await layer.group_channels(groups[0])
    await (await scope_of()).synced(timeout=WAIT_S)
    return channel


@async_test
async def test_next_receive_rejoins_the_groups_that_were_not_discarded(later, caplog):
    here, there = server(0), server(1)
    groups = ["kept", "discarded-here", "discarded-there"]
    channel = await lapsed(here, later, *groups)
    await here.group_discard("discarded-here", channel)
    await there.group_discard("discarded-there", channel)
    await poll_once(here, channel)
    assert [await here.group_channels(group) for group in groups] == [[channel], [], []]
    assert "may have missed messages; it has rejoined its groups: kept" in caplog.text
    await here.group_send("kept", HELLO)
    assert await got(here, channel) == HELLO


@async_test
async def test_messages_expire_one_by_one(later):
    here, there = server(0, capacity=2, expiry=EXPIRY_S), server(1, capacity=2)
    channel = await joined(here, "room")
    await there.send(channel, {"sent_at": 0})
    later(EXPIRY_S / 2)
    await there.group_send("room", {"sent_at": 30})
    later(EXPIRY_S + 1)
    await there.group_send("room", {"sent_at": 61})  # in the place of the first
    assert [(await got(here, channel))["sent_at"] for _ in range(2)] == [30, 61]
    assert await here.group_channels("room") == [channel]


@pytest.mark.parametrize("normal", [False, True])
@async_test
async def test_new_layer_sees_no_member_of_a_half_closed_one(monkeypatch, normal):
    close, stalled, resume = Client.close, threading.Event(), threading.Event()
    close_layer = local.LocalLayer.close

    async def stalled_close(client):
        if threading.current_thread() is not threading.main_thread():
            stalled.set()
            resume.wait(WAIT_S)
        await close(client)

    def resume_when_main_thread_closes(dropped):
        if threading.current_thread() is threading.main_thread():
            resume.set()
        close_layer(dropped)

    layer = server()
    await layer.group_add("room", "jobs" if normal else await layer.new_channel())
    monkeypatch.setattr(Client, "close", stalled_close)
    monkeypatch.setattr(local.LocalLayer, "close", resume_when_main_thread_closes)
    del layer
    gc.collect()
    try:
        assert stalled.wait(WAIT_S)
        assert await server().group_channels("room") == []
    finally:
        resume.set()


@async_test
async def test_a_consumer_may_wait_on_a_second_channel():
    socket, layer = await connected(), get_channel_layer()
    await socket.send_json_to("ask")
    reply_to = await socket.receive_json_from(timeout=WAIT_S)
    await swept()
    assert len(await layer.group_channels("room")) == 1
    await layer.send(reply_to, HELLO)
    assert await said(socket, "hello")
    await socket.disconnect(timeout=WAIT_S)


@async_test
async def test_the_only_reader_accepts_jobs_while_busy(later):
    worker, command = server(0), server(1)
    await worker.send("jobs", {"number": 0})
    assert await got(worker, "jobs") == {"number": 0}
    later(EXPIRY_S / 2)
    await swept()
    await command.send("jobs", {"number": 1})
    await command.close()
    assert await got(worker, "jobs") == {"number": 1}
    later(2 * EXPIRY_S)
    await swept()
    assert (await scope_of()).count(READERS + "jobs") == 0


@async_test
async def test_channel_for_each_reply_does_not_flood_the_log(caplog):
    layer = server()
    for number in range(3 * SUBJECTS_MAX):
        await layer.send(f"reply-{number}", HELLO)
    await layer.close()
    assert len(caplog.messages) == SUBJECTS_MAX


@pytest.mark.parametrize("error", [RuntimeError, ClosedError])
@async_test
async def test_error_in_one_inbox_does_not_end_maintenance(error, later, caplog):
    layer, check = server(), inbox.ChannelInbox.check_abandoned
    broken, _ = [await asyncio.create_task(joined(layer, group)) for group in ("broken", "room")]

    def fail_for_one(self, idle_s):
        if self.channel == broken:
            raise error("planted")
        return check(self, idle_s)

    with patch.object(inbox.ChannelInbox, "check_abandoned", fail_for_one):
        later(EXPIRY_S + 1)
        await wait_until_empty(layer, "room")
    await wait_until_empty(layer, "broken")
    (record,) = caplog.records
    assert (record.levelname, record.exc_info[0]) == ("ERROR", error)


@pytest.mark.parametrize("call", ["group_add", "receive"])
@async_test
async def test_sweep_spares_an_inbox_that_is_about_to_join(call, monkeypatch):
    monkeypatch.setattr(local, "SWEEP_S", DAY_S)  # only `swept` sweeps
    layer = server()
    channel = await asyncio.create_task(layer.new_channel())
    failing = AsyncMock(side_effect=TimeoutError)
    with patch.object(local, "join_and_wait", failing), pytest.raises(TimeoutError):
        await layer.receive("jobs")  # leaves an inbox that has not joined
    join = local.join_and_wait

    async def sweep_and_join(*arguments, **options):
        await swept()
        await join(*arguments, **options)

    monkeypatch.setattr(local, "join_and_wait", sweep_and_join)
    monkeypatch.setattr(inbox, "monotonic", lambda: monotonic() + EXPIRY_S + 1)
    if call == "group_add":
        await layer.group_add("room", channel)
        await layer.group_send("room", HELLO)
    else:
        await layer.send(channel := "jobs", HELLO)
    assert await got(layer, channel) == HELLO


@async_test
async def test_sweep_does_not_cancel_a_receive_that_has_just_begun(monkeypatch):
    monkeypatch.setattr(local, "SWEEP_S", DAY_S)  # only `swept` sweeps
    layer = server()
    channel = await joined(layer, "room")
    receiving = asyncio.create_task(got(layer, channel))
    await asyncio.sleep(0)
    verdicts = chain([True], repeat(False))  # the first is from the moment before the `receive`
    monkeypatch.setattr(inbox.ChannelInbox, "check_abandoned", Mock(side_effect=verdicts))
    await swept()
    await until(lambda: layer.group_channels("room"))
    await layer.group_send("room", HELLO)
    assert await receiving == HELLO


@async_test
async def test_normal_channel_that_left_all_groups_is_forgotten():
    layer = server()
    await layer.group_add("room", "stays")
    scope = await scope_of()
    clients = scope.stats().clients
    await layer.group_add("room", "leaves")
    await layer.group_discard("room", "leaves")
    await swept()
    assert (scope.stats().clients, await layer.group_channels("room")) == (clients, ["stays"])
