"""Groups of self-named channels, such as reactpy-django creates for each page."""

import asyncio
import math
from collections.abc import Callable
from typing import Any

import pytest
from channels.exceptions import ChannelFull

from crdtpubsub import Node
from crdtpubsub.django import ChannelLayer, channel_layer, local, worker_messages
from crdtpubsub.django.addressing import GROUP_OF_DIRECT, READERS
from tests.integrations.django.helpers import (
    DAY_S,
    HELLO,
    assert_queue_empty,
    got,
    new_layer,
    server,
    swept,
)
from tests.integrations.django.processes import SETUP, remote
from tests.integrations.django.running import WAIT_S
from tests.integrations.pauses import paused, run_during_pause
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.systems import suspends

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("backend")]


@pytest.fixture(autouse=True)
def _sweep_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local, "SWEEP_S", 0.01)


async def read_once(layer: ChannelLayer, channel: str) -> None:
    """Make that process a reader of the channel."""
    await layer.send(channel, HELLO)
    assert await got(layer, channel) == HELLO


async def open_pages(layer: ChannelLayer, *channels: str) -> None:
    for channel in channels:
        await layer.group_add("room", channel)
        await read_once(layer, channel)


async def wait_for_count(layer: ChannelLayer, count: int, name: str = "") -> None:
    """Wait until that layer knows so many direct members of the room, or members of `name`."""
    scope = (await layer._ready()).scope
    await until(lambda: scope.count(name or f"{GROUP_OF_DIRECT}room") == count)


async def texts(layer: ChannelLayer, channel: str, count: int) -> list[Any]:
    return [(await got(layer, channel))["text"] for _ in range(count)]


@async_test
async def test_group_send_costs_one_message_for_all_pages_of_a_process(monkeypatch) -> None:
    here, sender, pages = server(0), server(1), [f"page-{n}" for n in range(20)]
    await open_pages(here, *pages)
    await wait_for_count(sender, len(pages))
    monkeypatch.delattr(worker_messages.WorkerMessages, "send")
    await sender.group_send("room", HELLO)
    monkeypatch.undo()
    for page in pages:
        assert await got(here, page) == HELLO
        assert await assert_queue_empty(here, page)


@async_test
async def test_order_and_capacity_are_shared_with_send(caplog) -> None:
    here, sender = server(0, capacity=4), server(1, capacity=4)
    await open_pages(here, "page")
    await wait_for_count(sender, 1)
    for number in (0, 2):
        await sender.group_send("room", {"text": number})
        await sender.send("page", {"text": number + 1})
    await sender.group_send("room", HELLO)
    await until(lambda: "skips page, which has reached its capacity of 4 " in caplog.text)
    with pytest.raises(ChannelFull):
        await sender.send("page", HELLO)
    assert await texts(here, "page", 4) == [0, 1, 2, 3]
    assert await assert_queue_empty(here, "page")


@async_test
async def test_largest_message_reaches_a_page() -> None:
    layer = server()
    await open_pages(layer, "page")
    await wait_for_count(layer, 1)
    overhead = len(layer.serialize({"text": bytes(100_000)})) - 100_000
    message = {"text": bytes(channel_layer._MESSAGE_BYTES_MAX - overhead)}
    await layer.group_send("room", message)
    assert await got(layer, "page") == message


@async_test
async def test_each_message_arrives_once_while_readers_come_and_go() -> None:
    adder, other, sender = [server(number, capacity=10_000) for number in range(3)]
    await open_pages(adder, "page")  # so each message is also published
    await adder.group_add("room", "jobs")
    sent, received = 0, list[int]()

    async def read(layer: ChannelLayer) -> None:
        while True:
            received.append((await layer.receive("jobs"))["text"])

    async def send_until(direct: int) -> None:
        nonlocal sent
        waiting = asyncio.create_task(wait_for_count(sender, direct))
        more = 20
        while more := more - waiting.done():
            await sender.group_send("room", {"text": sent})
            sent += 1
        await waiting

    async with asyncio.TaskGroup() as tasks:
        await send_until(1)
        readers = [tasks.create_task(read(adder))]
        await send_until(2)
        readers.append(tasks.create_task(read(other)))
        await send_until(1)
        await until(lambda: len(received) >= sent)
        for reader in readers:
            reader.cancel()
    assert sorted(received) == [*range(sent)]
    assert await texts(adder, "page", sent) == [*range(sent)]


@async_test
async def test_channel_that_two_processes_added_gets_a_message_once() -> None:
    one, other, sender = server(0), server(1), server(2)
    await open_pages(one, "page")
    (await other._ready()).listings.add("room", "page")  # as if both had added it at once
    await wait_for_count(sender, 2, "normal.room")
    await wait_for_count(sender, 1)
    await sender.group_send("room", HELLO)
    assert await got(one, "page") == HELLO
    assert await assert_queue_empty(one, "page")


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize(
    ("story", "expected"),
    [
        ("say(1); say(2)", [1, 2]),
        ("say(1); send(2); say(3)", [1, 2, 3]),
        ("say(1); async_to_sync(layer.group_discard)('room', 'page'); say(2)", [1]),
    ],
)
@suspends
@async_test
async def test_sender_reaches_the_pages_of_a_paused_server(story, expected, is_new) -> None:
    setup = f"{SETUP}send = lambda text: async_to_sync(layer.send)('page', {{'text': text}})\n"
    setup += "" if is_new else "async_to_sync(layer.group_channels)('room')"
    async with remote() as worker:
        await open_pages(worker, "page")
        async with Node() as node:
            await wait_for_count(new_layer(node=node), 1)
        await run_during_pause(worker.process.pid, setup, story)
        assert await texts(worker, "page", len(expected)) == expected
        assert await assert_queue_empty(worker, "page")


@pytest.mark.slow
@suspends
@async_test
async def test_direct_member_stays_until_a_paused_sender_knows_that_it_has_retired() -> None:
    here, other = server(0), server(1)
    await open_pages(here, "page")
    await wait_for_count(here, 1)
    assert here._local is not None
    listing = here._local.listings.by_name["page"]
    async with remote() as sender:
        await sender.group_channels("room")
        await (await other._ready()).node.met(2, timeout=WAIT_S)
        with paused(sender.process.pid):
            reading = asyncio.create_task(other.receive("page"))
            await until(lambda: listing.direct.retired)
            await swept(here)
            assert here._local.listings.is_direct("page")
        await wait_for_count(here, 0)
        reading.cancel()


@async_test
async def test_only_a_channel_that_its_adder_has_read_expires(
    later: Callable[[float], None],
    caplog: pytest.LogCaptureFixture,
) -> None:
    here, there = server(0), server(1)
    await open_pages(here, "ended", "reading", "moved", "added-again")
    await read_once(there, "read-elsewhere")
    for channel in ("never-read", "read-elsewhere"):
        await here.group_add("room", channel)
    readers = [asyncio.create_task(x) for x in (here.receive("reading"), there.receive("moved"))]
    later(DAY_S / 2)
    await here.group_add("room", "added-again")
    await wait_for_count(here, 0, f"{READERS}read-elsewhere")
    await until(lambda: "moved" not in here._inboxes)
    assert len(await here.group_channels("room")) == 6
    caplog.clear()
    later(DAY_S + 60)
    await wait_for_count(here, 0, f"{READERS}ended")
    stay = ["added-again", "moved", "never-read", "read-elsewhere", "reading"]
    assert await here.group_channels("room") == stay
    for reader in readers:
        reader.cancel()
    await asyncio.wait(readers)
    later(1.2 * DAY_S)
    await wait_for_count(here, 0, f"{READERS}moved")
    later(3 * DAY_S)
    await wait_for_count(here, 2, "normal.room")
    assert await here.group_channels("room") == ["never-read", "read-elsewhere"]
    assert caplog.messages == []


@async_test
async def test_infinite_group_expiry_never_expires(later) -> None:
    layer = server(group_expiry=math.inf)
    await open_pages(layer, "page")
    later(2 * DAY_S)
    await swept(layer)
    assert await layer.group_channels("room") == ["page"]
