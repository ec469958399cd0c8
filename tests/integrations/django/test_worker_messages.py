"""Messages to normal channels: they wait for a worker within limits, and run at most once."""

import asyncio
import signal

import pytest
from channels.exceptions import ChannelFull

from crdtpubsub import Config, Node
from crdtpubsub._api.for_integrations import runtime_of
from crdtpubsub._runtime.storage import job_store
from crdtpubsub.django import local
from crdtpubsub.django.addressing import GROUP_OF_DIRECT, READERS
from crdtpubsub.django.worker_messages import count_waiting
from tests.integrations.django.helpers import HELLO, assert_queue_empty, got, new_layer, server
from tests.integrations.django.processes import SETUP
from tests.integrations.django.running import WAIT_S, running
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.systems import needs_unix

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("backend")]

MEGABYTE = {"data": bytes(1024 * 1024 - 100)}


async def send_numbers(layer, numbers) -> None:
    for number in numbers:
        await layer.send("jobs", {"number": number})


async def numbers_of(layer, count: int) -> list[int]:
    return [(await got(layer, "jobs"))["number"] for _ in range(count)]


async def become_reader(layer) -> None:
    await layer.send("jobs", HELLO)
    assert await got(layer, "jobs") == HELLO


@async_test
async def test_absent_worker_and_expired_messages_are_logged(caplog) -> None:
    layer = server(expiry=0.05)
    for channel in ("mail", "mail", "sms"):
        await layer.send(channel, HELLO)
    absent = [text for text in caplog.messages if "no worker reads" in text]
    for channel, text in zip(("mail", "sms"), absent, strict=True):
        assert f"channel '{channel}'. Its messages wait for one, and expire after 0.05 s" in text
    await until(lambda: "'readers.mail' expired" in caplog.text)
    await until(lambda: "'readers.sms' expired" in caplog.text)


@async_test
async def test_expired_message_frees_its_place_and_is_not_received() -> None:
    brief, patient = server(0, capacity=2, expiry=0.05), server(0, capacity=2)
    await send_numbers(patient, [0])
    await send_numbers(brief, [1])
    await until(lambda: count_waiting(patient._local.scope, "jobs") == 1)
    await send_numbers(patient, [2])
    assert await numbers_of(server(1), 2) == [0, 2]


@async_test
async def test_waiting_messages_are_bounded_by_the_nodes_limit() -> None:
    async with Node(config=Config(jobs_bytes_max=4 * 1024 * 1024)) as node:
        layer = new_layer(node=node)
        for _ in range(2):
            for _ in range(4):
                await layer.send("jobs", MEGABYTE)
            with pytest.raises(ChannelFull):
                await layer.send("jobs", MEGABYTE)
            await layer.flush()


@async_test
async def test_queue_of_a_reader_holds_16_mib(monkeypatch) -> None:
    monkeypatch.setattr("crdtpubsub.django.peers.SEND_S", WAIT_S)
    layer = server()
    await become_reader(layer)
    for _ in range(16):
        await layer.send("jobs", MEGABYTE)
    with pytest.raises(ChannelFull):
        await layer.send("jobs", MEGABYTE)


@async_test
async def test_waiting_messages_outlast_their_sender() -> None:
    worker = server()
    await worker.new_channel()
    async with Node() as node:
        await node.met(1, timeout=WAIT_S)
        await send_numbers(new_layer(node=node), range(3))
    assert await numbers_of(worker, 3) == [0, 1, 2]
    assert await assert_queue_empty(worker, "jobs")


@async_test
async def test_waiting_messages_outlast_all_processes_and_run_once() -> None:
    async with Node() as node:
        await send_numbers(new_layer(node=node), range(3))
    for number in range(3):
        async with Node() as node:
            assert await numbers_of(new_layer(node=node), 1) == [number]
    assert await assert_queue_empty(server(), "jobs")


@async_test
async def test_saved_messages_of_an_abandoned_channel_are_deleted(monkeypatch) -> None:
    monkeypatch.setattr(job_store, "EXPIRED_KEPT_S", -120.0)  # as if that time had passed
    for channel, expiry_s in (("abandoned", 60), ("patient", 3600)):
        async with Node() as node:
            await new_layer(node=node, expiry=expiry_s).send(channel, HELLO)
    (store,) = job_store.existing_stores(runtime_of(node).state_directory.sources())
    assert [summary.queue.channel for summary in store.summaries()] == [READERS + "patient"]


@pytest.mark.parametrize("ends", ["node", "layer"])
@async_test
async def test_closing_worker_passes_on_only_its_unread_messages(ends) -> None:
    sender = server(0)
    async with Node() as node:
        first = new_layer(node=node)
        await become_reader(first)
        await send_numbers(sender, range(4))
        assert await numbers_of(first, 1) == [0]
        if ends == "layer":
            await first.close()
    second = server(1)
    assert await numbers_of(second, 3) == [1, 2, 3]
    assert await assert_queue_empty(second, "jobs")


@async_test
async def test_unread_group_messages_of_a_busy_reader_go_to_another(monkeypatch) -> None:
    monkeypatch.setattr(local, "SWEEP_S", 0.01)
    monkeypatch.setattr(local, "READER_IDLE_S", 0.01)
    busy, idle = server(0), server(1)
    await become_reader(busy)
    await busy.group_add("room", "jobs")
    await until(lambda: busy._local.scope.count(GROUP_OF_DIRECT + "room"))
    for number in range(3):
        await busy.group_send("room", {"number": number})
    assert await numbers_of(idle, 3) == [0, 1, 2]


KILLED_WORKER = """
import asyncio, os, signal
async def main():
    await layer.receive("jobs")
    os.kill(os.getpid(), signal.SIGKILL)
# No acknowledgement leaves, as if the kill had come just before it.
from crdtpubsub._runtime.clients.job_message import JobMessage
JobMessage.ack = lambda self: None
asyncio.run(main())
"""


@needs_unix("SIGKILL")
@async_test
async def test_message_of_a_killed_worker_is_not_repeated(caplog) -> None:
    sender, second = server(0), server(1)
    await send_numbers(sender, [0])
    async with running("-c", SETUP + KILLED_WORKER) as first:
        assert await asyncio.wait_for(first.wait(), WAIT_S) == -signal.SIGKILL
    scope = sender._local.scope
    await until(lambda: not scope.count(READERS + "jobs") and count_waiting(scope, "jobs"))
    await send_numbers(sender, [1])
    assert await numbers_of(second, 1) == [1]
    assert "dropped messages to channel 'jobs' that a worker may have received" in caplog.text


@needs_unix("SIGKILL")
@async_test
async def test_saved_message_of_a_killed_worker_is_not_repeated(caplog) -> None:
    async with Node() as node:
        await send_numbers(new_layer(node=node), [0])
    async with running("-c", SETUP + KILLED_WORKER, quiet=False) as first:
        assert await asyncio.wait_for(first.wait(), WAIT_S) == -signal.SIGKILL
    second = server()
    receiving = asyncio.create_task(got(second, "jobs"))
    await until(lambda: "dropped messages to channel 'jobs'" in caplog.text)
    await second.send("jobs", HELLO)
    assert await receiving == HELLO
