"""A job is finished when its worker moves on. If the worker ends before that, it runs again."""

import asyncio
import signal
import sys
from contextlib import nullcontext, suppress

import pytest

from crdtpubsub import SyncNode
from tests.contract.helpers import pair
from tests.contract.jobs.helpers import (
    FAILED,
    FINISHED,
    STOPPED,
    JobError,
    anywhere,
    both_apis,
    check_successor,
    counter,
    fail,
    fresh,
    nothing_else,
    publish,
    take,
    until_counted,
    until_queued,
    worker,
)
from tests.support.adapters import scopes
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, wait_until

pytestmark = pytest.mark.net

ENDINGS = [
    (None, FINISHED),
    (SystemExit(0), FINISHED),
    (SystemExit(1), FAILED),
    (JobError(), FAILED),
    (KeyboardInterrupt(), STOPPED),
]


# ---------------------------------------------------------------- single reads


@anywhere
@async_test
async def test_next_read_finishes_a_job(setup, at):
    async with setup.scopes(2) as homes:
        jobs = await worker(homes[at])
        await publish(homes[0], "earlier", "a")
        assert await take(jobs, 2) == fresh("earlier", "a")
        await until_counted(homes[0], jobs_finished=1)
        with pytest.raises(TimeoutError):
            await jobs.get(timeout=0)
        await until_counted(homes[0], jobs_finished=2)


@anywhere
@async_test
async def test_clean_close_finishes_a_job_and_unread_ones_move(setup, at):
    async with setup.scopes(2) as homes:
        jobs = await worker(homes[at])
        await publish(homes[0], *"abc")
        assert await take(jobs) == fresh("a")
        await jobs.close()
        await check_successor(homes[0], homes[1], FINISHED)


@both_apis
@pytest.mark.parametrize("how", ["close", "drain"])
@async_test
async def test_reader_that_ends_its_node_finishes_its_job(setup, how):
    async with setup.scopes(2) as [publisher, home]:
        jobs = await worker(home)
        await publish(publisher, *"abc")
        if setup.name == "mesh":
            await jobs.get(timeout=WAIT_S)
            await getattr(home, how)()
        else:
            jobs.blocking.get(timeout=WAIT_S)
            getattr(home.blocking, how)()
        await check_successor(publisher, publisher, FINISHED)


@async_test
async def test_job_is_repeated_if_another_thread_closes_its_node():
    async with scopes("blocking node", 2) as [publisher, home]:
        jobs = await worker(home)
        await publish(publisher, *"abc")
        jobs.blocking.get(timeout=WAIT_S)
        await asyncio.to_thread(home.blocking.close)
        await check_successor(publisher, publisher, STOPPED)


@pytest.mark.parametrize(
    ("how", "fate"),
    [
        ("wait_for", FAILED),
        ("gather", FAILED),
        ("task", FAILED),
        ("task", FINISHED),
        ("to_thread", FAILED),
        ("to_thread", FINISHED),
    ],
)
@async_test
async def test_end_of_the_reading_task_finishes_no_job(how, fate):
    async with scopes("blocking node" if how == "to_thread" else "node", 2) as [publisher, home]:
        jobs = await worker(home)
        await publish(publisher, *"abc")
        if how == "wait_for":
            job = await asyncio.wait_for(jobs.get(), WAIT_S)
        elif how == "gather":
            (job,) = await asyncio.gather(jobs.get())
        elif how == "task":
            job = await asyncio.create_task(anext(jobs))
        else:
            job = await asyncio.to_thread(jobs.blocking.get)
        assert job.data == "a"
        await home.flush()
        await (fail(jobs) if fate is FAILED else jobs.close())
        await check_successor(publisher, home, fate)


# ---------------------------------------------------------------- loops


@pytest.mark.parametrize(("error", "fate"), ENDINGS, ids=repr)
@async_test
async def test_end_of_an_async_loop(error, fate):
    async with nodes(2) as [publisher, home]:
        jobs = await worker(home)
        await publish(publisher, *"abc")
        await until_queued(jobs, 3)
        with suppress(type(error)) if error else nullcontext():
            async with jobs:
                async for _ in jobs:
                    if error is None:
                        break
                    raise error
        await check_successor(publisher, home, fate)


@pytest.mark.parametrize("block", ["subscription", "node"])
@pytest.mark.parametrize(("error", "fate"), ENDINGS, ids=repr)
def test_end_of_a_blocking_loop(block, error, fate):
    expected, failures = fate
    with pair() as (publisher, home):
        jobs = home.subscribe("jobs", queue="workers")
        for data in "abc":
            publisher.publish("jobs", data)
        wait_until(lambda: jobs.client.pending == 3)  # a refused job would overtake a recalled one
        with suppress(type(error)) if error else nullcontext():
            try:
                for _ in jobs:
                    if error is None:
                        break
                    raise error
            finally:
                (jobs if block == "subscription" else home).close()
        with publisher.subscribe("jobs", queue="workers") as successor:
            read = [successor.get(timeout=WAIT_S) for _ in expected]
        assert [(job.data, job.redelivered) for job in read] == expected
        wait_until(lambda: counter(publisher, "jobs_finished") == 3)
        assert counter(publisher, "jobs_failed") == failures


@pytest.mark.parametrize("has_block", [True, False])
@pytest.mark.parametrize("fate", [STOPPED, FAILED], ids=["cancelled", "raises"])
@async_test
async def test_job_is_repeated_if_its_task_ends_in_it(has_block, fate):
    async with nodes(2) as [publisher, home]:
        jobs = await worker(home)
        started = asyncio.Event()

        async def loop():
            async for _ in jobs:
                started.set()
                if fate is FAILED:
                    raise JobError
                await asyncio.Event().wait()

        async def block():
            async with jobs:
                await loop()

        await publish(publisher, *"abc")
        task = asyncio.create_task(block() if has_block else loop())
        await started.wait()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await jobs.close()
        async with await worker(publisher) as successor:
            assert sorted(await take(successor, 3)) == fate[0]
        await until_counted(publisher, jobs_finished=3, jobs_failed=fate[1])


@async_test
async def test_failed_job_is_repeated_if_the_close_precedes_the_callbacks_of_its_task():
    async with nodes(1) as [home]:
        jobs = await worker(home)
        started = asyncio.Event()

        async def loop():
            async for _ in jobs:
                started.set()
                raise JobError

        await publish(home, "a")
        task = asyncio.create_task(loop())
        await started.wait()
        await jobs.close()
        assert isinstance(task.exception(), JobError)
        async with await worker(home) as successor:
            assert (await successor.get(timeout=WAIT_S)).redelivered


@async_test
async def test_job_is_repeated_if_drain_times_out_in_it():
    async with nodes(2) as [publisher, home]:
        jobs = await worker(home)
        started = asyncio.Event()

        async def loop():
            async for _ in jobs:
                started.set()
                await asyncio.Event().wait()

        await publish(publisher, *"abc")
        task = asyncio.create_task(loop())
        await started.wait()
        await home.drain(timeout=0.2)
        task.cancel()
        await check_successor(publisher, publisher, STOPPED)


@async_test
async def test_second_loop_finishes_the_job_at_which_the_first_broke():
    async with nodes(2) as [publisher, home], await worker(home) as jobs:
        await publish(publisher, *"abc")
        for finished, data in enumerate("abc"):
            async for job in jobs:
                assert (job.data, job.redelivered) == (data, False)
                break
            await until_counted(publisher, jobs_finished=finished)


def exit_at_once(*_):
    sys.exit(0)


def uninstall_and_exit(number, _frame):
    signal.signal(number, signal.SIG_DFL)
    sys.exit(0)


class Exiter:
    def __call__(self, *_) -> None:
        sys.exit(0)


@pytest.mark.parametrize("handler", [exit_at_once, uninstall_and_exit, Exiter()])
def test_exit_in_a_signal_handler_finishes_no_job(handler):
    with SyncNode() as node:
        previous = signal.signal(signal.SIGTERM, handler)
        try:
            with suppress(SystemExit), node.subscribe("jobs", queue="workers") as jobs:
                node.publish("jobs", "a", queue="workers")
                jobs.get(timeout=WAIT_S)
                signal.raise_signal(signal.SIGTERM)
        finally:
            signal.signal(signal.SIGTERM, previous)
        with node.subscribe("jobs", queue="workers") as successor:
            job = successor.get(timeout=WAIT_S)
        assert (job.data, job.redelivered) == ("a", True)


# ---------------------------------------------------------------- handlers


@async_test
async def test_handler_finishes_its_jobs_by_returning():
    async with nodes(2) as [publisher, home]:
        jobs = await worker(home)
        task = asyncio.create_task(jobs.handle(len))
        await publish(publisher, *"abc")
        await until_counted(publisher, jobs_finished=3)
        task.cancel()
        await jobs.close()
        async with await worker(home) as successor:
            await nothing_else(publisher, successor)


@both_apis
@async_test
async def test_handler_that_raises_fails_its_batch(setup):
    def handler(_jobs):
        raise JobError

    async with setup.scopes(2) as [publisher, home]:
        jobs = await worker(home)
        await publish(publisher, *"abc")
        await until_queued(jobs, 3)
        with pytest.raises(JobError):
            await jobs.handle(handler)
        await jobs.close()
        await check_successor(publisher, home, ([(data, True) for data in "abc"], 3))
