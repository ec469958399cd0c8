"""After a timeout, `request` prefers the other members until that one has finished its request."""

import asyncio

import pytest

from tests.support.coroutines import async_test
from tests.support.membership_faults import never_retry_overdue_members
from tests.support.nodes import WAIT_S, begin_request, joined, nodes, until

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
