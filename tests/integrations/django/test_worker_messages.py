"""Messages to normal channels: they wait for a worker within limits, and run at most once."""

import asyncio
import signal

import pytest
from channels.exceptions import ChannelFull

from crdtpubsub import Config, Node
from crdtpubsub._api.for_integrations import runtime_of
from crdtpubsub._runtime.storage import job_store
from crdtpubsub.django.addressing import READERS
from crdtpubsub.django.worker_messages import count_waiting
from tests.integrations.django.helpers import (
    HELLO,
    assert_queue_empty,
    got,
    new_layer,
    numbers,
    scope_of,
    server,
)
from tests.integrations.django.processes import SETUP
from tests.integrations.django.running import WAIT_S, running
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net

MEGABYTE = {"data": bytes(1024 * 1024 - 100)}


async def send_numbers(layer, values):
    for number in values:
        await layer.send("jobs", {"number": number})


async def become_reader(layer):
    await layer.send("jobs", HELLO)
    assert await got(layer, "jobs") == HELLO


@async_test
async def test_absent_worker_and_expired_messages_are_logged(caplog):
    layer = server(expiry=0.05)
    for channel in ("mail", "mail", "sms"):
        await layer.send(channel, HELLO)
    absent = [text for text in caplog.messages if "no worker reads" in text]
    for channel, text in zip(("mail", "sms"), absent, strict=True):
        assert f"channel '{channel}'. Its messages wait for one, and expire after 0.05 s" in text
    await until(lambda: "'readers.mail' expired" in caplog.text)
    await until(lambda: "'readers.sms' expired" in caplog.text)


@async_test
async def test_waiting_messages_are_bounded_by_the_nodes_limit():
    async with Node(config=Config(jobs_bytes_max=4 * 1024 * 1024)) as node:
        layer = new_layer(node=node)
        for _ in range(2):
            for _ in range(4):
                await layer.send("jobs", MEGABYTE)
            with pytest.raises(ChannelFull):
                await layer.send("jobs", MEGABYTE)
            await layer.flush()


@async_test
async def test_waiting_messages_outlast_all_processes_and_run_once():
    async with Node() as node:
        await send_numbers(new_layer(node=node), range(3))
    for number in range(3):
        async with Node() as node:
            assert await numbers(new_layer(node=node), "jobs", 1) == [number]
    await assert_queue_empty(server(), "jobs")


@async_test
async def test_saved_messages_of_an_abandoned_channel_are_deleted(monkeypatch):
    monkeypatch.setattr(job_store, "EXPIRED_KEPT_S", -120.0)  # as if that time had passed
    for channel, expiry_s in (("abandoned", 60), ("patient", 3600)):
        async with Node() as node:
            await new_layer(node=node, expiry=expiry_s).send(channel, HELLO)
    (store,) = job_store.existing_stores(runtime_of(node).state_directory.sources())
    assert [summary.queue.channel for summary in store.summaries()] == [READERS + "patient"]


@pytest.mark.parametrize("ends", ["node", "layer"])
@async_test
async def test_closing_worker_passes_on_only_its_unread_messages(ends):
    sender = server(0)
    async with Node() as node:
        first = new_layer(node=node)
        await become_reader(first)
        await send_numbers(sender, range(4))
        assert await numbers(first, "jobs", 1) == [0]
        if ends == "layer":
            await first.close()
    second = server(1)
    assert await numbers(second, "jobs", 3) == [1, 2, 3]
    await assert_queue_empty(second, "jobs")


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
async def test_message_of_a_killed_worker_is_not_repeated(caplog):
    sender, second = server(0), server(1)
    await send_numbers(sender, [0])
    async with running("-c", SETUP + KILLED_WORKER) as first:
        assert await asyncio.wait_for(first.wait(), WAIT_S) == -signal.SIGKILL
    scope = await scope_of(0)
    await until(lambda: not scope.count(READERS + "jobs") and count_waiting(scope, "jobs"))
    await send_numbers(sender, [1])
    assert await numbers(second, "jobs", 1) == [1]
    assert "dropped messages to channel 'jobs' that a worker may have received" in caplog.text
