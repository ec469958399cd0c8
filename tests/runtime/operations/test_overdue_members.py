"""After a timeout, `request` prefers the other members."""

import asyncio
import threading

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._protocol.delivery.responses import requests
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, begin_request, joined, nodes, until, wait_until

pytestmark = pytest.mark.net


@pytest.mark.parametrize(
    ("count", "end"),
    [
        (1, "cancel"),
        (2, "cancel"),
        (1, "timeout"),
        pytest.param(2, "timeout", marks=pytest.mark.slow),
    ],
)
@async_test
async def test_member_is_avoided_until_it_has_finished_its_request(count, end, monkeypatch):
    monkeypatch.setattr(requests, "AVOID_FACTOR", 1e6)  # no trial during the test
    async with nodes(count) as cluster:
        here = cluster[0]
        workers = [await joined(cluster[-1], name, "work") for name in "ab"]
        await here.wait_for("work", 2, timeout=WAIT_S)

        async def served_by():
            name, request, call = await begin_request(here, workers)
            await request.reply(None)
            await call
            return name

        if end == "cancel":
            hung, request, call = await begin_request(here, workers)
            call.cancel()  # as `asyncio.timeout` does
            await asyncio.wait([call])
        else:
            hung, request, call = await begin_request(
                here, workers, timeout=0.05 if count == 1 else 1.0
            )
            with pytest.raises(TimeoutError):
                await call
            await until(lambda: not request.wants_reply)
        assert hung not in [await served_by() for _ in range(4)]
        await request.reply("late")
        await until(lambda: here.stats().counters["replies_late"])
        assert sorted([await served_by() for _ in range(4)]) == [*"aabb"]


@pytest.fixture
def _no_trials(monkeypatch):
    monkeypatch.setattr(requests, "AVOID_FACTOR", 1e6)


def is_avoiding(node):
    return bool(core_of(node).dispatcher.requests._overdue.backoffs)


async def time_out(node, timeout_s):
    with pytest.raises(TimeoutError):
        await node.request("work", "slow", timeout=timeout_s, max_age_s=WAIT_S)


@pytest.mark.usefixtures("_no_trials")
@pytest.mark.parametrize("is_read_late", [False, True])
@pytest.mark.parametrize("count", [1, 2])
@async_test
async def test_loop_that_skips_a_late_reply_gets_its_share_again(count, is_read_late):
    held = []  # so that no request is garbage-collected
    may_read, may_finish = asyncio.Event(), asyncio.Event()

    async def work(jobs):
        await may_read.wait()
        async for job in jobs:
            held.append(job)
            if job.data == "slow":
                await may_finish.wait()
                await until(lambda: not held[0].wants_reply)
            if job.wants_reply:
                await job.reply(jobs.client.id)

    async with asyncio.TaskGroup() as tasks, nodes(count) as cluster:
        here, there = cluster[0], cluster[-1]
        tasks.create_task(work(await there.subscribe("work", id="a")))
        if not is_read_late:
            may_read.set()
        await time_out(here, 0.3)
        assert is_avoiding(here)
        may_read.set()
        may_finish.set()
        await until(lambda: not is_avoiding(here))
        tasks.create_task(work(await there.subscribe("work", id="b")))
        replies = [await here.request("work", None, timeout=WAIT_S) for _ in range(4)]
        assert sorted([reply.data for reply in replies]) == [*"aabb"]


@pytest.mark.usefixtures("_no_trials")
@pytest.mark.parametrize("reader", ["for", "handle"])
def test_blocking_reader_that_skips_a_late_reply_is_no_longer_avoided(reader):
    held = []
    may_finish = threading.Event()

    def skip(batch):
        held.extend(batch)
        may_finish.wait(WAIT_S)
        wait_until(lambda: not held[0].wants_reply)

    def work():
        if reader == "handle":
            jobs.handle(skip)
        for job in jobs:
            skip([job])

    with SyncNode("tcp://127.0.0.1:*") as node, node.subscribe("work") as jobs:
        thread = threading.Thread(target=work)
        thread.start()
        with pytest.raises(TimeoutError):
            node.request("work", None, timeout=0.1, max_age_s=WAIT_S)
        assert is_avoiding(node)
        may_finish.set()
        wait_until(lambda: not is_avoiding(node))
    thread.join()


@pytest.mark.usefixtures("_no_trials")
@pytest.mark.parametrize("reader", ["async for", "handle"])
@async_test
async def test_request_that_was_passed_on_before_its_timeout_is_not_finished(reader):
    passed_on = []

    async def work(jobs):
        if reader == "handle":
            await jobs.handle(passed_on.extend)
        async for job in jobs:
            passed_on.append(job)  # noqa: PERF401

    async with asyncio.TaskGroup() as tasks, nodes(1) as (node,):
        tasks.create_task(work(await node.subscribe("work")))
        await time_out(node, 0.5)
        (request,) = passed_on
        await until(lambda: not request.wants_reply)
        await node.publish("work", "the loop reads on after the timeout too")
        await until(lambda: len(passed_on) == 2)
        has_caught_up = threading.Event()  # the I/O thread would have sent the notice before this
        core_of(node).wakeups.call_soon("requests", has_caught_up.set, wake=True)
        await until(has_caught_up.is_set)
        assert is_avoiding(node)
        await request.reply("late")
        await until(lambda: not is_avoiding(node))


@pytest.mark.usefixtures("_no_trials")
@async_test
async def test_late_request_from_get_is_finished_when_it_is_collected():
    async with nodes(1) as (node,), node.subscribe("work") as jobs:
        await time_out(node, 0.05)
        held = await jobs.get_many()
        await until(lambda: not held[0].wants_reply)
        assert is_avoiding(node)
        held.clear()
        await until(lambda: not is_avoiding(node))
