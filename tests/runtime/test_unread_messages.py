"""Direct messages that a closed client leaves stay readable, and are logged if nobody reads.

A message with a key, in a channel without queue groups, is direct. Unread jobs are no loss.
"""

import asyncio
import gc
import re
import subprocess
import sys
import threading
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._api.for_integrations import open_client
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, in_a_child, nodes, until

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


@asynccontextmanager
async def worker_with_jobs(count):
    async with nodes(2) as (boss, worker), worker.subscribe("jobs") as jobs:
        await publish_burst(boss, count)
        yield worker, jobs


SENDS = {
    "keyed": lambda node, _to: node.publish("jobs", 1, key="k"),
    "confirmed keyed": lambda node, _to: node.publish("jobs", 1, key="k", confirm=WAIT_S),
    "send": lambda node, to: node.send(to, 1),
    "confirmed send": lambda node, to: node.send(to, 1, confirm=WAIT_S),
}


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("kind", SENDS)
@async_test
async def test_unread_messages_for_one_client_are_logged_without_broadcasts(kind, is_local, caplog):
    async with nodes(2) as (boss, worker):
        sender = worker if is_local else boss
        ann = worker.client("ann")
        await ann.join("jobs")
        await ann.join("news", wait="all")
        for _ in range(3):
            await SENDS[kind](sender, ann.address)
            await sender.publish("news", "no loss")
        await sender.flush()
        await ann.get()
    assert unread(caplog.messages) == [(2, "client 'ann'" if "send" in kind else "channel 'jobs'")]
    assert ann.pending == 5


@pytest.mark.parametrize("read", [0, 4, 10])
@async_test
async def test_block_that_ends_early_is_logged_when_its_node_closes(read, caplog):
    async with worker_with_jobs(10) as (_, jobs):
        for _ in range(read):
            await jobs.get()
    assert unread(caplog.messages) == ([(10 - read, "channel 'jobs'")] if read < 10 else [])
    assert jobs.client.pending == 10 - read


@async_test
async def test_closed_subscription_is_logged_only_when_it_is_collected(caplog):
    async with nodes(2) as (boss, worker):
        async with worker.subscribe("jobs") as jobs:
            await publish_burst(boss, 10)
        assert [job.data for job in await jobs.get_many(3)] == [0, 1, 2]
        assert not core_of(worker).unread_jobs.collected
        del jobs
        gc.collect()
        await until(lambda: caplog.messages)
    assert unread(caplog.messages) == [(7, "channel 'jobs'")]


@async_test
async def test_worker_that_reads_to_the_end_after_its_close_is_silent(caplog):
    async with worker_with_jobs(10) as (_, jobs):
        await jobs.close()
        assert [(await jobs.get()).data for _ in range(10)] == list(range(10))
    assert caplog.messages == []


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
    async with worker_with_jobs(10) as (worker, jobs):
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
async def test_messages_that_overflowed_or_expired_do_not_count_as_unread(caplog):
    async with nodes(2) as (boss, worker):
        jobs = await worker.subscribe("jobs", max_pending=6, on_gap=int)
        await publish_burst(boss, 4)
        await publish_burst(boss, 4)
        expiring = worker.client(max_age_s=1e-9)
        await boss.send(expiring.address, "too old", confirm=WAIT_S)
        await jobs.close()
    others = [text for text in caplog.messages if "expired in a queue" not in text]
    assert unread(others) == [(6, "channel 'jobs'")]


async def queue_mixed_jobs(node):
    jobs = await node.subscribe("mails", "payments", id="ann")
    for channel in ("mails", "payments", "payments", "mails", "payments"):
        await node.publish(channel, None, key="k")
    await node.send(jobs.client.address, None)
    return jobs


@async_test
async def test_each_channel_is_logged_with_its_own_count(caplog):
    async with nodes(1) as (node,):
        jobs = await queue_mixed_jobs(node)
    expected = [(2, "channel 'mails'"), (3, "channel 'payments'"), (1, "client 'ann'")]
    assert unread(caplog.messages) == expected
    assert jobs.client.pending == 6


@async_test
async def test_drain_logs_each_channel_with_its_own_count(caplog):
    async with nodes(1) as (node,):
        jobs = await queue_mixed_jobs(node)
        await node.drain()
    (warning,) = caplog.messages
    assert f"drain left {jobs.client.pending} direct message(s) unread" in warning
    assert warning.endswith("2 for channel 'mails', 3 for channel 'payments', 1 for client 'ann'")


@async_test
async def test_drain_adds_up_the_channels_beyond_the_first_ten(caplog):
    channels = [f"c{number}" for number in range(13)]
    async with nodes(1) as (node,), node.subscribe(*channels):
        for channel in channels:
            await node.publish(channel, None, key="k")
        await node.drain()
    (warning,) = caplog.messages
    assert warning.endswith("1 for channel 'c9', 3 for other channels and clients")


@pytest.mark.parametrize("ending", ["close", "drain"])
@async_test
async def test_unread_jobs_go_to_the_next_worker_without_a_warning(ending, caplog):
    async with nodes(2) as (boss, worker):
        jobs = await worker.subscribe("jobs", queue="workers")
        await publish_burst(boss, 10)
        await getattr(worker, ending)()
        assert jobs.client.pending == 0
        async with boss.subscribe("jobs", queue="workers") as others:
            got = [await others.get(timeout=WAIT_S) for _ in range(10)]
    assert [(job.data, job.redelivered) for job in got] == [(x, False) for x in range(10)]
    assert caplog.messages == []


@async_test
async def test_client_of_an_integration_is_silent(caplog):
    async with nodes(1) as (node,):
        await node.send(open_client(node, outlives_drain=False).address, "for a closed socket")
    assert caplog.messages == []


def test_close_in_a_forked_child_does_not_wait_for_the_lock_of_the_parent():
    is_held, has_forked = threading.Event(), threading.Event()

    def hold_lock():
        with core_of(node).lock:
            is_held.set()
            has_forked.wait()

    with SyncNode("tcp://127.0.0.1:*") as node, node.subscribe("jobs") as jobs:
        holder = threading.Thread(target=hold_lock)
        holder.start()
        is_held.wait()
        try:
            (raised,) = in_a_child([jobs.close])
        finally:
            has_forked.set()
            holder.join()
    assert "ForkedError" in raised


@pytest.mark.slow
def test_loop_in_a_daemon_thread_does_not_hide_the_messages_at_the_exit():
    program = """if True:
        import threading
        from crdtpubsub import SyncNode

        def work():
            for _ in jobs:
                has_begun.set()
                threading.Event().wait()

        node = SyncNode("tcp://127.0.0.1:*").start()
        jobs = node.subscribe("jobs")
        for number in range(5):
            node.publish("jobs", number, key="k")
        has_begun = threading.Event()
        threading.Thread(target=work, daemon=True).start()
        has_begun.wait()
    """
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=WAIT_S, check=True
    )
    assert unread(ended.stderr.splitlines()) == [(4, "channel 'jobs'")]
