"""After a timeout, `request` prefers the other members until that one has finished its request."""

import asyncio
import threading

import pytest

from tests.support.adapters import create_node
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.membership_faults import never_retry_overdue_members
from tests.support.nodes import WAIT_S, begin_request, joined, nodes, until, wait_until

pytestmark = pytest.mark.net


@pytest.fixture(autouse=True)
def _no_retries(monkeypatch):
    never_retry_overdue_members(monkeypatch)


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
async def test_member_is_avoided_until_it_has_finished_its_request(count, end):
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


async def serve(requests):
    async for request in requests:
        await request.reply(requests.client.id)


async def time_out(node, timeout_s, tasks, *, other_on):
    """Let a request to the only member, "a", time out. Then add the healthy member "b"."""
    with pytest.raises(TimeoutError):
        await node.request("work", "slow", timeout=timeout_s, max_age_s=WAIT_S)
    tasks.create_task(serve(await other_on.subscribe("work", id="b")))
    await node.wait_for("work", 2, timeout=WAIT_S)


async def served_by(node):
    return sorted([(await node.request("work", None, timeout=WAIT_S)).data for _ in range(4)])


async def until_shared_again(node):
    async def is_shared():
        return await served_by(node) == [*"aabb"]

    await until(is_shared)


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
        await time_out(here, 0.3, tasks, other_on=there)
        assert await served_by(here) == [*"bbbb"]
        may_read.set()
        may_finish.set()
        await until_shared_again(here)


@pytest.mark.parametrize("reader", ["for", "handle"])
@async_test
async def test_blocking_reader_that_skips_a_late_reply_gets_its_share_again(reader):
    held = []
    may_finish = threading.Event()

    def handle(batch):
        held.extend(batch)
        may_finish.wait(WAIT_S)
        wait_until(lambda: not held[0].wants_reply)
        for job in batch:
            if job.wants_reply:
                job.reply("a")

    def work(jobs):
        if reader == "handle":
            jobs.handle(handle)
        for job in jobs:
            handle([job])

    async with asyncio.TaskGroup() as tasks, create_node("blocking") as node:
        jobs = await node.subscribe("work", id="a")
        tasks.create_task(asyncio.to_thread(work, jobs.blocking))
        await time_out(node, 0.1, tasks, other_on=node)
        assert await served_by(node) == [*"bbbb"]
        may_finish.set()
        await until_shared_again(node)


@pytest.mark.parametrize("reader", ["async for", "handle"])
@async_test
async def test_request_that_was_passed_on_before_its_timeout_is_not_finished(reader):
    passed_on = []

    def handle(batch):
        for job in batch:
            if job.data is None:
                job.reply("a")
            else:
                passed_on.append(job)

    async def work(jobs):
        if reader == "handle":
            await jobs.handle(handle)
        async for job in jobs:
            handle([job])

    async with asyncio.TaskGroup() as tasks, nodes(1) as (node,):
        jobs = await node.subscribe("work", id="a")
        tasks.create_task(work(jobs))
        await time_out(node, 0.5, tasks, other_on=node)
        (request,) = passed_on
        await until(lambda: not request.wants_reply)
        await node.send(jobs.client.address, "the loop reads on after the timeout too")
        await until(lambda: len(passed_on) == 2)
        with io_thread_busy(node):  # by now it would have reported the request as finished
            pass
        assert await served_by(node) == [*"bbbb"]
        await request.reply("late")
        await until_shared_again(node)


@async_test
async def test_late_request_from_get_is_finished_when_it_is_collected():
    async with asyncio.TaskGroup() as tasks, nodes(1) as (node,):
        jobs = await node.subscribe("work", id="a")
        await time_out(node, 0.05, tasks, other_on=node)
        held = await jobs.get_many()
        await until(lambda: not held[0].wants_reply)
        assert await served_by(node) == [*"bbbb"]
        held.clear()
        tasks.create_task(serve(jobs))
        await until_shared_again(node)
