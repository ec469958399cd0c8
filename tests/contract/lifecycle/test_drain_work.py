"""`drain` lets the loops and handlers of a node finish the work that they have accepted."""

import asyncio
import contextlib
import signal
import threading
import time

import pytest

from crdtpubsub import ClosedError, ConfigError, SyncNode, UnreachableError
from tests.contract.setups import not_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until, wait_until
from tests.support.private_parts import task_without
from tests.support.processes.scripts import ended, script

pytestmark = pytest.mark.net

FOR_EVER_S = 3600
"""A drain that waits for its timeout exceeds the time limit of the test."""


@not_on("blocking", reason="a blocking loop belongs to one thread, and the adapter uses many")
@async_test
async def test_restart_of_workers_loses_no_job(setup):
    """Jobs are on their way to a worker when it begins to drain; it still does them."""
    done = []

    async def work(worker):
        async with worker.subscribe("jobs", queue="workers") as jobs:
            async for job in jobs:
                done.append(job.data)  # noqa: PERF401  (it is read meanwhile)

    async with asyncio.TaskGroup() as tasks, setup.scopes(4) as [boss, *workers]:
        for worker in workers:
            tasks.create_task(work(worker))
        await boss.wait_for("jobs", 3, timeout=WAIT_S)
        sent = 0
        for worker in workers[1:]:
            draining = tasks.create_task(worker.node.drain())
            while not draining.done():
                for _ in range(50):
                    await boss.publish("jobs", sent)
                    sent += 1
                await asyncio.sleep(0)
        await until(lambda: len(done) >= sent)
        assert sorted(done) == list(range(sent))


@contextlib.asynccontextmanager
async def backlog(count):
    """Yield a boss, its results, a worker, and the worker's subscription with `count` jobs."""
    async with (
        nodes(2) as (boss, worker),
        boss.subscribe("results") as results,
        worker.subscribe("jobs", queue="workers") as jobs,
    ):
        for job in range(count):
            (await boss.publish("jobs", job, confirm=WAIT_S)).check()
        yield boss, results, worker, jobs


async def jobs_of_successor(boss, drained):
    """Return the jobs that a drained worker has left for the next one."""
    assert [job async for job in drained] == []
    async with boss.subscribe("jobs", queue="workers") as jobs:
        await boss.publish("jobs", "end")
        left = []
        while (job := await jobs.get(timeout=WAIT_S)).data != "end":
            left.append(job.data)
    return left


def received(subscription):
    return subscription.client.pending


@pytest.mark.parametrize(("source", "loops"), [("subscription", 3), ("client", 1)])
@async_test
async def test_loops_finish_their_jobs_and_publish_the_results(source, loops, caplog):
    async def work():
        async for job in jobs if source == "subscription" else jobs.client:
            await until(lambda: worker.draining)
            await asyncio.sleep(0.05)  # the work, longer than the drain's poll interval
            await worker.publish("results", job.data)

    async with backlog(10) as (_, results, worker, jobs), asyncio.TaskGroup() as tasks:
        for _ in range(loops):
            tasks.create_task(work())
        await worker.drain(timeout=FOR_EVER_S)
        assert sorted(result.data for result in await results.get_many()) == [*range(10)]
    assert not caplog.records


@async_test
async def test_handler_finishes_its_batches():
    def publish(batch):
        for job in batch:
            worker.publish_nowait("results", job.data)

    async with backlog(0) as (boss, results, worker, jobs), asyncio.TaskGroup() as tasks:
        for job in range(20_000):
            await boss.publish("jobs", job)
        await boss.flush()
        tasks.create_task(jobs.handle(publish))
        await worker.drain(timeout=FOR_EVER_S)
        assert received(results) == 20_000


@pytest.mark.parametrize("how", ["for", "handle"])
def test_loops_of_other_threads_finish(how):
    started = threading.Event()

    def do(batch):
        started.set()
        wait_until(lambda: node.draining)
        time.sleep(0.05)  # the work, longer than the drain's poll interval
        for job in batch:
            node.publish("results", job.data)

    def work():
        if how == "handle":
            jobs.handle(do)
        for job in jobs:
            do([job])

    with SyncNode() as boss, SyncNode() as node, boss.subscribe("results") as results:
        jobs = node.subscribe("jobs")
        for job in range(3):
            boss.publish("jobs", job, confirm=WAIT_S).check()
        thread = threading.Thread(target=work)
        thread.start()
        assert started.wait(WAIT_S)
        node.drain(timeout=FOR_EVER_S)
        thread.join()
        assert [result.data for result in results.get_many()] == [0, 1, 2]


async def in_task_group(call):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(call)


WRAPPERS = {
    "create_task": asyncio.create_task,
    "wait_for": lambda call: asyncio.wait_for(call, FOR_EVER_S),
    "gather": asyncio.gather,
    "shield": asyncio.shield,
    "wait": lambda call: asyncio.wait([asyncio.create_task(call)]),
    "as_completed": lambda call: next(asyncio.as_completed([call])),
    "async as_completed": lambda call: anext(asyncio.as_completed([call], timeout=FOR_EVER_S)),
    "TaskGroup": in_task_group,
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@async_test
async def test_drain_does_not_wait_for_a_loop_that_awaits_it_in_another_task(wrapper):
    async with backlog(1) as (_, _, worker, jobs), asyncio.timeout(WAIT_S):
        async for _ in jobs:
            await WRAPPERS[wrapper](worker.drain(timeout=FOR_EVER_S))


@pytest.mark.parametrize("part", ["_fut_waiter", "_callbacks"])
@async_test
async def test_drain_ends_at_its_timeout_without_a_private_part_of_tasks(part, missing_parts):
    async def work():
        async for _ in jobs:
            await asyncio.gather(task_without(part, worker.drain(timeout=0.2)))

    async with backlog(1) as (_, _, worker, jobs), asyncio.timeout(WAIT_S):
        await task_without(part, work())
        assert not worker.healthy
    (warning,) = missing_parts()
    assert f"asyncio.Task.{part}, so drain() and close() may wait" in warning


@pytest.mark.parametrize("watch", [list, asyncio.as_completed])
@async_test
async def test_drain_waits_for_a_loop_that_starts_it_and_continues(watch):
    async with backlog(3) as (_, results, worker, jobs), asyncio.TaskGroup() as tasks:
        async for job in jobs:
            if job.data == 0:
                watch([tasks.create_task(worker.drain(timeout=FOR_EVER_S))])
            await asyncio.sleep(0.05)
            await worker.publish("results", job.data)
        assert received(results) == 3


@pytest.mark.slow
@async_test
async def test_loop_that_publishes_until_closed_leaves_time_for_the_flush(caplog):
    async def work():
        sent = 0
        async for _ in jobs:
            with contextlib.suppress(ClosedError):
                while True:
                    await worker.publish("results", sent)
                    sent += 1
                    await asyncio.sleep(0.001)
            await drained.wait()
            return sent
        return None

    async with backlog(3) as (_, results, worker, jobs):
        task, drained = asyncio.create_task(work()), asyncio.Event()
        await worker.drain(timeout=6)
        drained.set()
        assert received(results) == await task
    assert "1 loop(s) still worked, with 2 unread message(s)" in caplog.text


@pytest.mark.parametrize("read", [0, 2, 5])
@async_test
async def test_jobs_that_get_has_not_read_go_to_the_next_worker(read, caplog):
    async with backlog(5) as (boss, _, worker, jobs):
        for job in range(read):
            assert (await jobs.get(timeout=WAIT_S)).data == job
        await worker.drain(timeout=FOR_EVER_S)
        assert await jobs_of_successor(boss, jobs) == [*range(read, 5)]
    assert "unread" not in caplog.text


@pytest.mark.parametrize("read", [0, 2, 5])
@async_test
async def test_direct_messages_that_get_has_not_read_are_logged_and_stay_readable(read, caplog):
    async with nodes(2) as (boss, worker), worker.subscribe("jobs") as jobs:
        for job in range(5):
            (await boss.send(jobs.client.address, job, confirm=WAIT_S)).check()
        for job in range(read):
            assert (await jobs.get(timeout=WAIT_S)).data == job
        await worker.drain(timeout=FOR_EVER_S)
        assert [(await jobs.get()).data for _ in range(read, 5)] == [*range(read, 5)]
        with pytest.raises(ClosedError):
            await jobs.get()
    warnings = [text.partition(",")[0] for text in caplog.messages if "unread" in text]
    assert warnings == ([f"n1: drain left {5 - read} direct message(s) unread"] if read < 5 else [])


async def work_for_ever(messages):
    async for _ in messages:
        await asyncio.Event().wait()


@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_job_listens_during_a_drain(sharded):
    async with nodes(2) as (worker, web), worker.subscribe("jobs") as jobs:
        here, there = (node.scope("site", sharded=sharded) for node in (worker, web))
        early = await here.subscribe("stop", outlives_drain=True)
        endless = asyncio.create_task(early.handle(lambda _: None))
        await worker.publish("jobs", None)
        async for _ in jobs:
            await worker.drain(timeout=FOR_EVER_S, wait=False)
            await until(lambda: not jobs.client.channels)
            with pytest.raises(ClosedError, match="outlives_drain=True"):
                here.subscribe("results")
            async with here.subscribe("results", outlives_drain=True) as results:
                await there.publish("results", 1)
                assert (await results.get(timeout=WAIT_S)).data == 1
            (await there.publish("stop", None, confirm=WAIT_S)).check()
            busy = asyncio.create_task(
                work_for_ever(await here.subscribe("x", outlives_drain=True))
            )
            await there.publish("x", None, confirm=WAIT_S)
            unread = asyncio.create_task(there.request("x", None, timeout=FOR_EVER_S))
            await asyncio.sleep(0)
            await web.flush()
        await endless
        with pytest.raises(UnreachableError):
            await unread
        busy.cancel()
        with pytest.raises(ConfigError, match="outlives_drain cannot"):
            web.subscribe("jobs", queue="workers", outlives_drain=True)


BLOCKING_WORKER = """
{prelude}
import signal
import time, time
from crdtpubsub import SyncNode

with SyncNode(seeds=["{seed}"]) as node, node.subscribe("jobs", queue="workers") as jobs:
    signal.signal(signal.SIGTERM, lambda *_: node.drain(timeout=60, wait=False))
    print("ready", flush=True)
    for job in jobs:
        while not node.draining:
            time.sleep(0.01)
        time.sleep(0.05)
        node.publish("results", job.data)
"""


@pytest.mark.slow
@pytest.mark.parametrize("jobs", [0, 5])
@pytest.mark.parametrize(
    "prelude", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"]
)
def test_blocking_worker_drains_from_its_signal_handler(prelude, jobs):
    with SyncNode("tcp://127.0.0.1:*") as boss, boss.subscribe("results") as results:
        with script(BLOCKING_WORKER.format(prelude=prelude, seed=boss.endpoint)) as worker:
            boss.wait_for("jobs", timeout=20)
            for job in range(jobs):
                boss.publish("jobs", job, confirm=20).check()
            worker.send_signal(signal.SIGTERM)
            assert (ended(worker)[1], worker.returncode) == ("", 0)
        results.close()
        assert [result.data for result in results] == [*range(jobs)]
