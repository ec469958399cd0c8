"""A job or direct message that expires in a client's queue is logged once; a broadcast is not."""

import asyncio
import gc
import re
from itertools import product

import pytest

from crdtpubsub import ClosedError
from crdtpubsub._api.for_integrations import open_client
from crdtpubsub._runtime.clients import message
from crdtpubsub._runtime.unread_jobs import log_deferred_warnings
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

AGE_S = 1000


@pytest.fixture
def age(monkeypatch):
    """Return a function that makes the queued messages older than `AGE_S`."""

    def advance():
        clock = message.monotonic
        monkeypatch.setattr(message, "monotonic", lambda: clock() + 2 * AGE_S)

    return advance


def expired(messages):
    found = [re.search(r"(\d+) job.* for (.*) expired in a queue", text) for text in messages]
    assert all(found), messages
    return sorted([(int(match[1]), match[2]) for match in found])


async def read_nothing(reader):
    with pytest.raises((TimeoutError, ClosedError)):
        await reader.get(timeout=0)


SENDS = {
    "job": lambda node, _to, **age: node.publish("jobs", 1, **age),
    "confirmed job": lambda node, _to, **age: node.publish("jobs", 1, confirm=WAIT_S, **age),
    "keyed job": lambda node, _to, **age: node.publish("jobs", 1, key="k", **age),
    "send": lambda node, to, **age: node.send(to, 1, **age),
    "confirmed send": lambda node, to, **age: node.send(to, 1, confirm=WAIT_S, **age),
}


@pytest.mark.parametrize("limit_of", ["publisher", "subscriber"])
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("kind", SENDS)
@async_test
async def test_expired_jobs_are_logged_without_broadcasts(kind, count, limit_of, age, caplog):
    limit = {"max_age_s": AGE_S if limit_of == "publisher" else None}
    async with nodes(count) as cluster:
        sender, worker = cluster[0], cluster[-1]
        ann = worker.client("ann", max_age_s=AGE_S if limit_of == "subscriber" else None)
        await ann.join("jobs", queue="workers")
        await ann.join("news", wait="all")
        for _ in range(3):
            await SENDS[kind](sender, ann.address, **limit)
            await sender.publish("news", "no loss", **limit)
        await until(lambda: ann.pending == 6)
        age()
        await read_nothing(ann)
    who = f"client 'ann' on node {worker.id[:8]}" if "send" in kind else "channel 'jobs'"
    assert expired(caplog.messages) == [(3, who)]


WHILE_READABLE = ["full", "read after close"]  # at the other times, a job returns to its owner
LATER = ["collected", "node closes", "drain", "read after all"]


@pytest.mark.parametrize(
    ("queue", "when"), [*product(["workers", None], WHILE_READABLE), *product([None], LATER)]
)
@async_test
async def test_expiry_is_logged_once_however_a_message_leaves_the_queue(queue, when, age, caplog):
    async with nodes(2) as (boss, worker):
        jobs = await worker.subscribe("a", "b", queue=queue, max_pending=5)
        with io_thread_busy(boss):  # so that they are queued as runs
            for channel in "aabbb":
                await boss.publish(channel, None, key="k", max_age_s=AGE_S)
        await until(lambda: jobs.client.pending == 5)
        age()
        if when == "full":
            await boss.publish("a", "fresh", key="k", confirm=WAIT_S)
            assert (await jobs.get(timeout=WAIT_S)).data == "fresh"
            await jobs.close()
        elif when == "read after close":
            await jobs.close()
            await read_nothing(jobs)
        elif when == "collected":
            await jobs.close()
            jobs = None
            gc.collect()
        elif when == "drain":
            await worker.drain()
    if when == "read after all":
        await read_nothing(jobs)
    assert expired(caplog.messages) == [(2, "channel 'a'"), (3, "channel 'b'")]


@async_test
async def test_messages_that_expire_while_a_loop_outlives_its_node_are_logged(age, caplog):
    async with nodes(1) as (node,):
        jobs = await node.subscribe("jobs", max_age_s=AGE_S)
        for number in range(4):
            await node.publish("jobs", number, key="k")
        async for _ in jobs:
            await node.close()
            age()
    log_deferred_warnings()
    assert expired(caplog.messages) == [(3, "channel 'jobs'")]


@pytest.mark.slow
@async_test
async def test_warning_is_throttled_and_loses_no_count(age, caplog):
    async with nodes(1) as (node,), node.subscribe("jobs", queue="w", max_age_s=AGE_S) as jobs:
        for count in (1, 2, 3):
            for number in range(count):
                await node.publish("jobs", number)
            age()
            await read_nothing(jobs)
            await until(lambda: caplog.messages)
    assert expired(caplog.messages) == [(1, "channel 'jobs'"), (5, "channel 'jobs'")]


@async_test
async def test_expired_requests_and_messages_of_an_integration_are_silent(age, caplog):
    async with nodes(1) as (node,):
        inbox = open_client(node, outlives_drain=False, max_age_s=AGE_S)
        await node.send(inbox.address, None)
        worker = node.client(max_age_s=AGE_S)
        call = asyncio.create_task(node.request(worker.address, None, timeout=WAIT_S))
        await until(lambda: worker.pending)
        age()
        await read_nothing(inbox)
        await read_nothing(worker)
        (error,) = await asyncio.gather(call, return_exceptions=True)
        assert isinstance(error, Exception)
    assert caplog.messages == []
