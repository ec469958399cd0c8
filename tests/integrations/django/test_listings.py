"""Groups of self-named channels, such as reactpy-django creates for each page."""

import asyncio

import pytest

from crdtpubsub.django import local, worker_messages
from crdtpubsub.django.addressing import GROUP_OF_DIRECT, READERS
from tests.integrations.django.helpers import (
    DAY_S,
    HELLO,
    assert_queue_empty,
    got,
    scope_of,
    server,
)
from tests.support.coroutines import async_test
from tests.support.nodes import until

pytestmark = pytest.mark.net


@pytest.fixture(autouse=True)
def _sweep_often(monkeypatch):
    monkeypatch.setattr(local, "SWEEP_S", 0.01)


async def read_once(layer, channel):
    """Make that process a reader of the channel."""
    await layer.send(channel, HELLO)
    assert await got(layer, channel) == HELLO


async def open_pages(layer, *channels):
    for channel in channels:
        await layer.group_add("room", channel)
        await read_once(layer, channel)


async def wait_for_count(number, count, name=f"{GROUP_OF_DIRECT}room"):
    """Wait until `server(number)` knows so many direct members of the room, or of `name`."""
    scope = await scope_of(number)
    await until(lambda: scope.count(name) == count)


async def texts(layer, channel, count):
    return [(await got(layer, channel))["text"] for _ in range(count)]


@async_test
async def test_group_send_costs_one_message_for_all_pages_of_a_process(monkeypatch):
    here, sender, pages = server(0), server(1), [f"page-{n}" for n in range(20)]
    await open_pages(here, *pages)
    await wait_for_count(1, len(pages))
    with monkeypatch.context() as patch:
        patch.delattr(worker_messages.WorkerMessages, "send")
        await sender.group_send("room", HELLO)
    for page in pages:
        assert await got(here, page) == HELLO
        await assert_queue_empty(here, page)


@async_test
async def test_largest_message_reaches_a_page():
    layer = server()
    await open_pages(layer, "page")
    await wait_for_count(0, 1)
    overhead = len(layer.serialize({"text": bytes(100_000)})) - 100_000
    message = {"text": bytes(16 * 1024 * 1024 - 5 - overhead)}
    await layer.group_send("room", message)
    assert await got(layer, "page") == message


@async_test
async def test_each_message_arrives_once_while_readers_come_and_go():
    adder, other, sender = [server(number, capacity=10_000) for number in range(3)]
    await open_pages(adder, "page")  # so each message is also published
    await adder.group_add("room", "jobs")
    sent, received = 0, list[int]()

    async def read(layer):
        while True:
            received.append((await layer.receive("jobs"))["text"])

    async def send_until(direct):
        nonlocal sent
        waiting = asyncio.create_task(wait_for_count(2, direct))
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
async def test_only_a_channel_that_its_adder_has_read_expires(later, caplog):
    here, there = server(0), server(1)
    await open_pages(here, "ended", "reading", "moved", "added-again")
    await read_once(there, "read-elsewhere")
    for channel in ("never-read", "read-elsewhere"):
        await here.group_add("room", channel)
    readers = [asyncio.create_task(x) for x in (here.receive("reading"), there.receive("moved"))]
    later(DAY_S / 2)
    await here.group_add("room", "added-again")
    await wait_for_count(0, 0, f"{READERS}read-elsewhere")
    scope = await scope_of(0)
    await until(lambda: all(x.node != scope.node.id for x in scope.members(f"{READERS}moved")))
    assert len(await here.group_channels("room")) == 6
    caplog.clear()
    later(DAY_S + 60)
    await wait_for_count(0, 0, f"{READERS}ended")
    stay = ["added-again", "moved", "never-read", "read-elsewhere", "reading"]
    assert await here.group_channels("room") == stay
    for reader in readers:
        reader.cancel()
    await asyncio.wait(readers)
    later(1.2 * DAY_S)
    await wait_for_count(0, 0, f"{READERS}moved")
    later(3 * DAY_S)
    await wait_for_count(0, 2, "normal.room")
    assert await here.group_channels("room") == ["never-read", "read-elsewhere"]
    assert caplog.messages == []
