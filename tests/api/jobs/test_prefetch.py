"""Unread jobs move to idle workers, and `prefetch` limits what a worker is lent in advance."""

import asyncio
from contextlib import suppress

import pytest

from crdtpubsub import Outcome, UnreachableError
from tests.api.jobs.helpers import (
    both_apis,
    counter,
    each_kind,
    fresh,
    node_of,
    nothing_else,
    publish,
    take,
    until_counted,
    until_queued,
    worker,
)
from tests.support.adapters import scopes
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until

pytestmark = pytest.mark.net

anywhere = pytest.mark.parametrize("at", [0, 1], ids=["local", "remote"])


@each_kind
@anywhere
@async_test
async def test_new_worker_gets_the_unread_jobs_of_a_stuck_one(kind: str, at: int) -> None:
    async with scopes(kind, 2) as homes:
        stuck = await worker(homes[at])
        await publish(homes[0], *range(9))
        assert await take(stuck) == fresh(0)
        await until_queued(stuck, 8)
        async with await worker(homes[1]) as idle:
            assert await take(idle, 8) == fresh(*range(1, 9))
        assert stuck.client.pending == 0


@each_kind
@async_test
async def test_jobs_wait_for_room_in_a_full_queue(kind: str) -> None:
    async with scopes(kind, 2) as (publisher, home), await worker(home, max_pending=2) as jobs:
        await publish(publisher, *range(10))
        await until_counted(publisher, jobs_waiting=8)
        assert await take(jobs, 10) == fresh(*range(10))
        assert jobs.client.dropped == 0


@each_kind
@anywhere
@async_test
async def test_worker_is_lent_only_its_prefetch(kind: str, at: int) -> None:
    async with scopes(kind, 2) as homes, await worker(homes[at], prefetch=2) as jobs:
        await publish(homes[0], *range(6))
        await until_queued(jobs, 2)
        await until_counted(homes[0], jobs_waiting=4)
        assert await take(jobs) == fresh(0)
        await until_queued(jobs, 2)
        await until_counted(homes[0], jobs_waiting=3)
        assert await take(jobs, 5) == fresh(*range(1, 6))
        assert counter(homes[0], "jobs_waiting") == 0


@both_apis
@anywhere
@pytest.mark.parametrize("prefetch", [None, 0, 1])
@pytest.mark.parametrize("read", ["get", "get_many"])
@pytest.mark.parametrize("timeout_s", [0, 1e-7])
@async_test
async def test_worker_that_polls_gets_jobs(
    kind: str, at: int, prefetch: int | None, read: str, timeout_s: float
) -> None:
    async with scopes(kind, 2) as homes:
        await publish(homes[0], *"abc", queue="workers")
        jobs = await worker(homes[at], prefetch=prefetch)
        done = []

        async def poll() -> bool:
            with suppress(TimeoutError):
                got = await getattr(jobs, read)(timeout=timeout_s)
                done.extend([job.data for job in (got if read == "get_many" else [got])])
            return len(done) >= 3

        await until(poll)
        assert done == [*"abc"]


@each_kind
@anywhere
@async_test
async def test_confirmed_job_waits_for_a_free_worker(kind: str, at: int) -> None:
    async with scopes(kind, 2) as homes, await worker(homes[at], prefetch=0) as jobs:
        call = asyncio.ensure_future(homes[0].publish("jobs", "a", confirm=WAIT_S))
        await until_counted(homes[0], jobs_waiting=1)
        assert not call.done()
        assert await take(jobs) == fresh("a")
        receipt = (await call).check()
        assert receipt.groups == {"workers": Outcome.DELIVERED}
        assert receipt.clients == {node_of(homes[at]).id: 1}


@each_kind
@anywhere
@async_test
async def test_confirmed_job_that_is_reported_as_undelivered_is_withdrawn(
    kind: str, at: int
) -> None:
    async with scopes(kind, 2) as homes, await worker(homes[at], prefetch=0) as jobs:
        receipt = await homes[0].publish("jobs", "withdrawn", confirm=0.05)
        assert (receipt.members, receipt.groups) == (0, {"workers": Outcome.REFUSED_FULL})
        with pytest.raises(UnreachableError, match="queue group 'workers': full queue"):
            receipt.check()
        assert counter(homes[0], "jobs_waiting") == 0
        await nothing_else(homes[0], jobs)


@each_kind
@anywhere
@async_test
async def test_confirmed_job_that_a_full_queue_refuses_is_withdrawn(kind: str, at: int) -> None:
    async with scopes(kind, 2) as homes, await worker(homes[at], max_pending=1) as jobs:
        (await homes[0].publish("jobs", "a", confirm=WAIT_S)).check()
        receipt = await homes[0].publish("jobs", "withdrawn", confirm=WAIT_S)
        assert receipt.groups == {"workers": Outcome.REFUSED_FULL}
        assert await take(jobs) == fresh("a")
        await nothing_else(homes[0], jobs)


@async_test
async def test_confirmed_job_of_a_cancelled_call_is_withdrawn() -> None:
    async with scopes("node", 2) as (publisher, home), await worker(home, prefetch=0) as jobs:
        call = asyncio.create_task(publisher.publish("jobs", "withdrawn", confirm=WAIT_S))
        await until_counted(publisher, jobs_waiting=1)
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        await nothing_else(publisher, jobs)


@each_kind
@async_test
async def test_request_waits_for_a_free_worker(kind: str) -> None:
    async with scopes(kind, 2) as (caller, home):
        busy = await worker(caller, prefetch=0)
        free = await worker(home, prefetch=0)
        call = asyncio.ensure_future(caller.request("jobs", "a", timeout=WAIT_S))
        await until_counted(caller, jobs_waiting=1)
        assert (await free.get(timeout=WAIT_S)).reply("done")
        assert (await call).data == "done"
        assert (busy.client.pending, counter(caller, "jobs_waiting")) == (0, 0)


@each_kind
@async_test
async def test_request_that_no_worker_was_free_for_never_runs(kind: str) -> None:
    async with scopes(kind, 2) as (caller, home), await worker(home, prefetch=0) as jobs:
        await caller.wait_for("jobs", 1, timeout=WAIT_S)
        with pytest.raises(TimeoutError):
            await caller.request("jobs", "withdrawn", timeout=0.05)
        await nothing_else(caller, jobs)


@each_kind
@pytest.mark.parametrize("prefetch", [None, 0])
@async_test
async def test_flush_and_close_do_not_wait_for_jobs_to_run(kind: str, prefetch: int | None) -> None:
    async with scopes(kind, 2) as (publisher, home), await worker(home, prefetch=prefetch) as jobs:
        await publish(publisher, *range(5))
        await node_of(publisher).flush()
        await node_of(publisher).close()
        assert jobs.client.pending == (5 if prefetch is None else 0)
        assert await take(jobs, 5) == fresh(*range(5))


@async_test
async def test_full_workers_adopt_the_jobs_that_they_refuse_during_the_close(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with scopes("node", 3) as (publisher, *homes):
        for home in homes:
            await worker(home, max_pending=1)
        with caplog.at_level("INFO", "crdtpubsub"):
            for number in range(60):
                publisher.publish_nowait("jobs", number)
            await publisher.close()
        assert "saved" not in caplog.text
        assert sum(counter(home, "jobs_adopted") for home in homes) == 60
