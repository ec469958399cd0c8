"""Consumers of Django Channels that end in whatever way, and those that live long."""

import asyncio
import gc
import threading
from contextlib import closing
from functools import partial
from itertools import chain, repeat
from time import monotonic
from typing import ClassVar, Final
from unittest.mock import AsyncMock, Mock, patch

import pytest
from channels import consumer as channels_consumer
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import channel_layers, get_channel_layer
from channels.testing import WebsocketCommunicator
from channels.utils import await_many_dispatch
from django.test import override_settings

from crdtpubsub import Client, ClosedError
from crdtpubsub._runtime.reports.throttle import SUBJECTS_MAX
from crdtpubsub.django import inbox, inboxes, local
from crdtpubsub.django.addressing import READERS
from tests.integrations.django.helpers import (
    DAY_S,
    HELLO,
    assert_queue_empty,
    both_layers,
    got,
    joined,
    node_of,
    numbers,
    scope_of,
    server,
    swept,
    wait_until_empty,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, Resources
from tests.support.private_parts import renamed, task_without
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


@both_layers
@async_test
async def test_consumer_that_ended_in_its_group_is_no_warning(caplog):
    channel_layers.set("default", server(capacity=100))
    socket, layer = await connected(), get_channel_layer()
    await socket.disconnect(timeout=WAIT_S)
    for _ in range(110):
        await layer.group_send("room", HELLO)
    await swept()
    assert caplog.messages == []


@async_test
async def test_full_normal_channel_in_a_group_is_a_warning(caplog):
    layer = server(capacity=1)
    await layer.group_add("room", "mail")
    for _ in range(2):
        await layer.group_send("room", HELLO)
    assert "skips mail, which has reached its capacity of 1 " in caplog.text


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


@pytest.mark.parametrize("part", ["tasks", "await_many_dispatch"])
@async_test
async def test_consumer_leaves_at_expiry_if_channels_renames_a_part(
    part, later, missing_parts, monkeypatch
):
    dispatch = renamed(await_many_dispatch, part, "other")
    call = renamed(
        channels_consumer.AsyncConsumer.__call__, "await_many_dispatch", dispatch.__name__
    )
    monkeypatch.delattr(channels_consumer, "await_many_dispatch")
    monkeypatch.setattr(channels_consumer, dispatch.__name__, dispatch, raising=False)
    monkeypatch.setattr(channels_consumer.AsyncConsumer, "__call__", call)
    for _ in range(2):
        socket = await connected()
        await socket.send_json_to("hello")
        assert await said(socket, "hello")
        await socket.disconnect(timeout=WAIT_S)
    later(EXPIRY_S + 1)
    await wait_until_empty(get_channel_layer(), "room")
    (warning,) = missing_parts()
    assert part in warning
    assert "stays in its groups until expiry" in warning


@async_test
async def test_receive_continues_if_its_task_hides_its_callbacks(later, missing_parts):
    layer = server()
    channel = await asyncio.create_task(joined(layer, "room"))
    receiving = task_without("_callbacks", layer.receive(channel))
    await until(lambda: bool(missing_parts()))
    later(DAY_S)
    await swept()
    await layer.group_send("room", HELLO)
    assert await receiving == HELLO
    (warning,) = missing_parts()
    assert "asyncio.Task._callbacks, so a failed consumer" in warning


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


@async_test
async def test_a_reader_may_outlive_the_task_that_named_its_channel(later):
    layer, texts = get_channel_layer(), asyncio.Queue[str]()

    async def stream(channel):
        while True:
            try:
                message = await asyncio.wait_for(layer.receive(channel), 0.01)
            except TimeoutError:
                continue
            texts.put_nowait(message["text"])

    async def begin():
        return asyncio.create_task(stream(await joined(layer, "room")))

    reader = await asyncio.create_task(begin())
    for day in range(3):
        later(day * DAY_S)
        await swept()
        await layer.group_send("room", HELLO)
        assert await asyncio.wait_for(texts.get(), WAIT_S) == "hello"
    reader.cancel()
    await asyncio.wait([reader])
    later(4 * DAY_S)
    await wait_until_empty(layer, "room")


async def poll_once(layer, channel):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(layer.receive(channel), 0.001)


@pytest.mark.parametrize("how", ["later task", "pending receive"])
def test_listener_that_polls_stays_until_expiry(how, later):
    layer, pending = server(), None

    with closing(asyncio.new_event_loop()) as loop:
        run = loop.run_until_complete
        channel = run(joined(layer, "room"))
        if how == "later task":
            run(poll_once(layer, channel))
        elif how == "pending receive":
            pending = loop.create_task(layer.receive(channel))
            run(asyncio.wait([pending], timeout=0.001))
        later(EXPIRY_S / 2)
        run(swept())
        assert run(layer.group_channels("room")) == [channel]
        run(layer.group_send("room", HELLO))
        assert run(pending or got(layer, channel)) == HELLO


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


@both_layers
@async_test
async def test_flush_also_ends_the_groups_of_a_lapsed_listener(later, backend):
    here, there = server(0), server(1)
    channel = await lapsed(here, later, "room")
    await (there if backend == "ChannelLayer" else here).flush()
    await poll_once(here, channel)
    await here.group_send("room", HELLO)
    await assert_queue_empty(here, channel)


@async_test
async def test_only_the_latest_lapsed_listeners_are_remembered(later, monkeypatch):
    monkeypatch.setattr(inboxes, "LAPSED_MAX", 2)
    layer = server()
    channels = [await lapsed(layer, later, "room") for _ in range(3)]
    for channel in channels:
        await poll_once(layer, channel)
    assert sorted(await layer.group_channels("room")) == sorted(channels[1:])


@pytest.mark.parametrize("in_own_task", [False, True])
@async_test
async def test_task_keeps_only_its_first_and_its_latest_reply_channel(in_own_task, later):
    layer = server()
    await layer.new_channel()
    scope = await scope_of()
    clients_with_one = scope.stats().clients
    for channel in [await layer.new_channel() for _ in range(10)]:
        await layer.send(channel, HELLO)
        receive = layer.receive(channel)
        assert await (asyncio.create_task(receive) if in_own_task else receive) == HELLO
    later(EXPIRY_S + 1)
    await swept()
    assert scope.stats().clients == clients_with_one + 1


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


@async_test
async def test_jobs_of_a_worker_that_is_busy_go_to_others():
    sender, busy, idle = server(0), server(1), server(2)
    asked = asyncio.create_task(busy.receive("jobs"))
    await asyncio.sleep(0)
    for number in range(5):
        await sender.send("jobs", {"number": number})
    assert await asked == {"number": 0}
    assert sorted(await numbers(idle, "jobs", 4)) == [1, 2, 3, 4]


def test_layers_of_overridden_settings_leave_nothing_behind():
    async def test():
        layer = get_channel_layer()
        channel = await joined(layer, "room")
        assert await layer.group_channels("room") == [channel]
        await layer.send("jobs", HELLO)
        await layer.group_add("room", "jobs")

    for _ in range(3):
        with override_settings(
            CHANNEL_LAYERS={"default": {"BACKEND": "crdtpubsub.django.ChannelLayer"}}
        ):
            asyncio.run(test())
        gc.collect()  # warnings are errors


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


def test_channel_names_of_a_closed_event_loop_expire(later):
    layer = server()
    channel = asyncio.run(joined(layer, "room"))
    loop = asyncio.new_event_loop()
    asked = loop.create_task(got(layer, channel))
    loop.run_until_complete(asyncio.sleep(0))
    later(EXPIRY_S)
    asyncio.run(swept())
    assert asyncio.run(layer.group_channels("room")) == [channel]
    loop.run_until_complete(layer.group_send("room", HELLO))
    assert loop.run_until_complete(asked) == HELLO
    loop.close()
    later(2 * EXPIRY_S + 1)
    asyncio.run(wait_until_empty(layer, "room"))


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


@async_test
async def test_maintenance_ends_with_the_node(caplog):
    before = Resources()
    await server().new_channel()
    await (await node_of()).close()
    await until(before.no_new_threads)
    assert caplog.messages == []


@async_test
async def test_channel_for_each_reply_does_not_flood_the_log(caplog):
    layer = server()
    for number in range(3 * SUBJECTS_MAX):
        await layer.send(f"reply-{number}", HELLO)
    await layer.close()
    assert len(caplog.messages) == SUBJECTS_MAX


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
