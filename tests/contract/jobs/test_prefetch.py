"""With `prefetch`, jobs wait at their publisher, and go to the worker that is free."""

import asyncio
from contextlib import suppress

import pytest

from crdtpubsub import ClosedError, Outcome, UnreachableError
from tests.contract.jobs.helpers import (
    anywhere,
    both_apis,
    counter,
    crew,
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
from tests.support.nodes import WAIT_S, until

pytestmark = pytest.mark.net

# ---------------------------------------------------------------- which jobs a worker accepts


@pytest.mark.parametrize(("at", "prefetch"), [(0, 2), (1, 0), (1, 2)])
@async_test
async def test_busy_worker_holds_only_its_prefetch(setup, at, prefetch):
    async with crew(setup, at=at, prefetch=prefetch) as [publisher, jobs]:
        receipts = [await publisher.publish("jobs", number) for number in range(10)]
        assert receipts[-1].groups == {"workers": Outcome.QUEUED}
        for number in range(2):
            await until_queued(jobs, prefetch)
            await until_waiting(publisher, 10 - number - prefetch)
            assert await take(jobs) == fresh(number)
        assert await take(jobs, 8) == fresh(*range(2, 10))
        assert counter(publisher, "jobs_waiting") == 0


@on_one_setup
@anywhere
@async_test
async def test_each_waiting_reader_adds_a_place(setup, at):
    async with crew(setup, at=at) as [publisher, jobs]:
        await publish_waiting(publisher, range(10))
        got = await asyncio.gather(*[jobs.get(timeout=WAIT_S) for _ in range(3)])
        assert sorted(job.data for job in got) == [0, 1, 2]
        assert counter(publisher, "jobs_waiting") == 7
        assert jobs.client.pending == 0


@async_test
async def test_first_burst_reaches_the_only_free_worker_in_order(setup):
    async with setup.scopes(3) as [publisher, *homes]:
        await worker(homes[0], prefetch=0)
        free = await worker(homes[1], prefetch=5)
        await publisher.wait_for("jobs", 2, timeout=WAIT_S)
        for number in range(10):
            publisher.publish_nowait("jobs", number)
        assert await take(free, 10) == fresh(*range(10))


@both_apis
@pytest.mark.parametrize(
    ("at", "prefetch", "read", "timeout_s"),
    [
        (0, 0, "get", 1e-7),
        (0, 1, "get_many", 0),
        (1, 0, "get", 0),
        (1, 0, "get_many", 1e-7),
        (1, None, "get", 1e-7),
    ],
)
@async_test
async def test_worker_that_polls_gets_jobs(setup, at, prefetch, read, timeout_s):
    async with setup.scopes(1 + at) as homes:
        await publish(homes[0], *"abc", queue="workers")
        jobs = await worker(homes[at], prefetch=prefetch)
        done = []

        async def poll():
            with suppress(TimeoutError):
                got = await getattr(jobs, read)(timeout=timeout_s)
                done.extend([job.data for job in (got if read == "get_many" else [got])])
            return len(done) >= 3

        await until(poll)
        assert done == [*"abc"]


@anywhere
@async_test
async def test_keys_addresses_and_broadcasts_ignore_the_prefetch(setup, at):
    async with crew(setup, at=at) as [publisher, jobs]:
        await jobs.client.join("news", wait="all")
        await publish_waiting(publisher, ["waits"])
        (member,) = publisher.members("jobs")
        await publisher.publish("jobs", "key", key="k")
        (await publisher.publish("jobs", "confirmed key", key="k", confirm=WAIT_S)).check()
        await publisher.send(member, "member")
        await publisher.publish("news", "broadcast")
        calls = [
            publisher.request("jobs", "request with key", key="k", timeout=WAIT_S),
            publisher.request(member, "request to member", timeout=WAIT_S),
            publisher.request(jobs.client.address, "request to address", timeout=WAIT_S),
        ]
        calls = asyncio.gather(*calls)
        await until(lambda: jobs.client.pending == 7)
        for item in await jobs.get_many():
            assert item.data != "waits"
            if item.wants_reply:
                await item.reply(None)
        await calls
        assert await read_data(jobs, 1) == ["waits"]


# ---------------------------------------------------------------- callers that wait


@anywhere
@async_test
async def test_confirmed_job_waits_for_a_free_worker_behind_earlier_jobs(setup, at):
    async with crew(setup, at=at) as [publisher, jobs]:
        await publish_waiting(publisher, [0])
        call = asyncio.ensure_future(publisher.publish("jobs", 1, confirm=WAIT_S))
        await until_waiting(publisher, 2)
        await publish_waiting(publisher, [2])
        assert not call.done()
        assert await take(jobs, 3) == fresh(0, 1, 2)
        receipt = (await call).check()
        assert receipt.groups == {"workers": Outcome.DELIVERED}
        assert receipt.clients == {jobs.client.node.id: 1}


@not_on("blocking", reason="its calls run in threads, and so in any order")
@pytest.mark.parametrize(("at", "queue"), [(0, "workers"), (1, "workers"), (1, None)])
@async_test
async def test_requests_wait_for_a_free_worker(setup, at, queue):
    async with crew(setup, 2, at=at, queue=queue) as [publisher, _busy, jobs]:
        calls = asyncio.gather(*[publisher.request("jobs", n, timeout=WAIT_S) for n in range(5)])
        await until_waiting(publisher, 5)
        for number in range(5):
            request = await jobs.get(timeout=WAIT_S)
            assert request.data == number
            await request.reply(-number)
        assert [reply.data for reply in await calls] == [0, -1, -2, -3, -4]


@anywhere
@async_test
async def test_timeout_withdraws_the_job(setup, at):
    async with crew(setup, at=at) as [publisher, jobs]:
        await publish_waiting(publisher, ["first"])
        receipt = await publisher.publish("jobs", "withdrawn", confirm=0.05)
        assert receipt.groups == {"workers": Outcome.REFUSED_FULL}
        assert receipt.members == 0
        with pytest.raises(UnreachableError, match="queue group 'workers': full queue"):
            receipt.check()
        with pytest.raises(TimeoutError, match=r"became free within 0\.5 s; none got the request"):
            await publisher.request("jobs", "withdrawn", timeout=0.5)
        with pytest.raises(TimeoutError, match="within its max_age_s; none got the request"):
            await publisher.request("jobs", "withdrawn", max_age_s=0.05, timeout=WAIT_S)
        await publisher.publish("jobs", "last")
        assert await read_data(jobs, 2) == ["first", "last"]


@not_on("blocking", reason="a blocking call cannot be cancelled")
@anywhere
@async_test
async def test_cancellation_withdraws_the_job(setup, at):
    async with crew(setup, at=at) as [publisher, jobs]:
        calls = [
            asyncio.create_task(publisher.publish("jobs", "withdrawn", confirm=WAIT_S)),
            asyncio.create_task(publisher.request("jobs", "withdrawn", timeout=WAIT_S)),
        ]
        await until_waiting(publisher, 2)
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await publish_waiting(publisher, ["last"])
        assert await read_data(jobs, 1) == ["last"]
        assert (counter(publisher, "jobs_waiting"), counter(publisher, "jobs_lent")) == (0, 1)


@async_test
async def test_close_ends_a_waiting_request(setup):
    async with crew(setup) as [publisher, jobs]:
        call = asyncio.ensure_future(publisher.request("jobs", None, timeout=WAIT_S))
        await until_waiting(publisher, 1)
        await publisher.node.close()
        with pytest.raises(ClosedError, match="no member got it"):
            await call
        assert jobs.client.pending == 0
