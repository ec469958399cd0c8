"""Direct messages that a closed client leaves stay readable, and are logged if nobody reads them.

A message with a key, in a channel without queue groups, is direct. Unread jobs are no loss.
"""

import asyncio
import gc
import re

import pytest

from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import WAIT_S, joined, nodes, until

pytestmark = pytest.mark.net


def unread(messages):
    found = [
        re.search(r"(\d+) direct message.* for (.*) were still unread", text) for text in messages
    ]
    assert all(found), messages
    return [(int(match[1]), match[2]) for match in found]


async def publish_burst(node, count):
    with io_thread_busy(node):  # so that they travel as one batch
        for number in range(count):
            await node.publish("jobs", number, key="k")
    await node.flush()


@pytest.mark.parametrize("confirm", [None, WAIT_S])
@pytest.mark.parametrize("size", [1, 2], ids=["same node", "other node"])
@async_test
async def test_unread_direct_messages_are_logged_by_channel_without_broadcasts(
    size, confirm, caplog
):
    async with nodes(size) as cluster:
        sender = cluster[0]
        ann = await joined(cluster[-1], "ann", "mails", "payments", "news")
        for channel in ("mails", "mails", "payments", "payments", "mails", "payments"):
            await sender.publish(channel, None, key="k", confirm=confirm)
            await sender.publish("news", "no loss")
        await sender.send(ann.address, None, confirm=confirm)
        await sender.flush()
        await ann.get()
    expected = [(1, "client 'ann'"), (2, "channel 'mails'"), (3, "channel 'payments'")]
    assert sorted(unread(caplog.messages)) == expected
    assert ann.pending == 12


@async_test
async def test_closed_subscription_is_logged_only_when_it_is_collected(caplog):
    async with nodes(2) as (boss, worker):
        async with worker.subscribe("jobs") as jobs:
            await publish_burst(boss, 10)
        assert [job.data for job in await jobs.get_many(3)] == [0, 1, 2]
        assert not caplog.messages
        del jobs
        gc.collect()
        await until(lambda: caplog.messages)
    assert unread(caplog.messages) == [(7, "channel 'jobs'")]


@pytest.mark.parametrize("stops_at", [3, 9])
@async_test
async def test_loop_may_finish_its_queue_after_the_node_has_closed(stops_at, caplog):
    async def work(jobs):
        async for job in jobs:
            has_begun.set()
            await has_closed.wait()
            if job.data == stops_at:
                return

    has_begun, has_closed = asyncio.Event(), asyncio.Event()
    async with nodes(2) as (boss, worker), worker.subscribe("jobs") as jobs:
        await publish_burst(boss, 10)
        task = asyncio.create_task(work(jobs))
        await has_begun.wait()
        await worker.close()
        assert caplog.messages == []
        has_closed.set()
        await task
    del jobs, task
    gc.collect()
    assert unread(caplog.messages) == ([(6, "channel 'jobs'")] if stops_at == 3 else [])


@async_test
async def test_drain_logs_the_counts_of_ten_channels_and_adds_up_the_rest(caplog):
    channels = [f"c{number}" for number in range(13)]
    async with nodes(1) as [node], node.subscribe(*channels, id="ann") as messages:
        await node.send(messages.client.address, None)
        for channel in ("c0", *channels):
            await node.publish(channel, None, key="k")
        await node.drain()
    (warning,) = caplog.messages
    assert "drain left 15 direct message(s) unread" in warning
    assert "1 for client 'ann', 2 for channel 'c0', 1 for channel 'c1'" in warning
    assert warning.endswith("1 for channel 'c8', 4 for other channels and clients")
