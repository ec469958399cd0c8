"""No job is lost if its publisher closes, or removes the workers, while the job waits."""

import asyncio

import pytest

from tests.contract.jobs.helpers import (
    counter,
    crew,
    dismiss,
    fresh,
    on_one_setup,
    publish,
    publish_waiting,
    read_data,
    take,
    until_queued,
    until_waiting,
    worker,
)
from tests.contract.setups import not_on
from tests.support.coroutines import async_test
from tests.support.nodes import (
    WAIT_S,
    nodes,
)

pytestmark = pytest.mark.net


@pytest.mark.parametrize("ending", ["flush", "close", "drain"])
@async_test
async def test_waiting_jobs_get_a_copy_and_stay_out_of_busy_workers(setup, ending, caplog):
    async with crew(setup, 2) as [publisher, ann, bob]:
        await publish_waiting(publisher, range(10))
        await getattr(publisher.node, ending)()
        assert (ann.client.pending, bob.client.pending) == (0, 0)
        assert await take(ann, 3) + await take(bob, 7) == fresh(*range(10))
        await ann.close()
        await bob.close()
    assert caplog.messages == []


@async_test
async def test_flush_and_close_do_not_wait_for_jobs_to_run(setup):
    async with setup.scopes(2) as [publisher, home], await worker(home) as jobs:
        await publish(publisher, *range(5))
        await publisher.node.flush()
        await publisher.node.close()
        assert jobs.client.pending == 5
        assert await take(jobs, 5) == fresh(*range(5))


@async_test
async def test_full_workers_adopt_the_jobs_that_they_refuse_during_the_close(caplog):
    async with nodes(3) as [publisher, *homes]:
        for home in homes:
            await worker(home, max_pending=1)
        with caplog.at_level("INFO", "crdtpubsub"):
            for number in range(60):
                publisher.publish_nowait("jobs", number)
            await publisher.close()
        assert "saved" not in caplog.text
        assert sum(counter(home, "jobs_adopted") for home in homes) == 60


@on_one_setup
@pytest.mark.parametrize(("ending", "free"), [("flush", 0), ("close", 1), ("close", 2)])
@async_test
async def test_hand_over_gives_a_job_to_the_free_worker(setup, ending, free):
    async with crew(setup, 3) as [publisher, *workers]:
        reading = asyncio.create_task(take(workers[free]))
        await publish(publisher, "only")
        await getattr(publisher, ending)()
        assert await reading == fresh("only")


@async_test
async def test_jobs_without_a_worker_outlast_their_publisher(setup, caplog):
    async with setup.scopes(2) as [publisher, home]:
        busy = await worker(home, prefetch=0)
        await publish_waiting(publisher, range(3))
        await dismiss(home, busy)
        await publisher.node.flush(timeout=WAIT_S)
        await publisher.node.close()
        async with await worker(home, prefetch=0) as new:
            assert await take(new, 3) == fresh(0, 1, 2)
    assert caplog.messages == []


@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_waiting_jobs_outlive_the_scope_of_their_publisher(sharded):
    async with nodes(2) as [here, there]:
        publisher, home = [node.scope("shop", sharded=sharded) for node in (here, there)]
        jobs = await worker(home, prefetch=0)
        await publish(publisher, *"abc", queue="workers")
        await publisher.close()
        assert await take(jobs, 3) == fresh(*"abc")
        await here.flush(timeout=WAIT_S)


@not_on("sharded", reason="the workers leave one by one, and the jobs of the first are recalled")
@pytest.mark.parametrize(
    ("removal", "has_waited"),
    [("del_channel", False), ("del_channel", True), ("leave_many", False)],
)
@async_test
async def test_waiting_jobs_are_lent_evenly_before_a_removal(setup, removal, has_waited, caplog):
    async with crew(setup, 2) as [publisher, *workers]:
        for number in range(10):
            publisher.publish_nowait("jobs", number)
        if has_waited:
            await until_waiting(publisher, 10)
        if removal == "del_channel":
            await publisher.del_channel("jobs")
        else:
            await publisher.leave_many([("jobs", x) for x in publisher.members("jobs")])
        first, second = [[job.data for job in await x.get_many(timeout=0)] for x in workers]
        assert sorted(first + second) == [*range(10)]
        assert abs(len(first) - len(second)) <= 1
        for jobs in workers:
            await jobs.close()
    assert caplog.messages == []


# ---------------------------------------------------------------- the publisher's own workers


@pytest.mark.parametrize("how", ["close", "leave", "leave_many", "removal"])
@async_test
async def test_own_last_worker_gets_the_jobs_before_it_leaves(how):
    async with nodes(1) as [node]:
        workers = [await worker(node, prefetch=0) for _ in range(2)]
        await publish_waiting(node, range(3))
        for jobs in workers:
            assert counter(node, "jobs_waiting") == 3
            if how == "close":
                await jobs.close()
            elif how == "leave":
                await jobs.client.leave("jobs")
            elif how == "leave_many":
                await node.leave_many([("jobs", jobs.client)])
            else:
                (member,) = [x for x in node.members("jobs") if x.id == jobs.client.id]
                await node.leave("jobs", member)
        assert await take(workers[-1], 3) == fresh(0, 1, 2)


@async_test
async def test_close_leaves_no_job_with_the_own_worker(setup):
    async with crew(setup) as [publisher, remote]:
        own = await worker(publisher, prefetch=3)
        await publish(publisher, *range(10))
        await until_queued(own, 3)
        await publisher.node.close()
        assert own.client.pending == 0
        assert await read_data(remote, 10) == [*range(10)]


@on_one_setup
@async_test
async def test_drain_finishes_the_waiting_jobs_with_the_own_worker(setup):
    done = []

    async def work(jobs):
        async for job in jobs:
            await asyncio.sleep(0)
            done.append(job.data)

    async with crew(setup, at=0) as [publisher, jobs]:
        await publish_waiting(publisher, range(10))
        task = asyncio.create_task(work(jobs))
        await publisher.drain()
        await task
        assert done == [*range(10)]
