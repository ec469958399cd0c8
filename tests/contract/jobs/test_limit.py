"""At `Config.jobs_bytes_max`, `publish` waits or raises, and no accepted job is lost."""

import asyncio
import time
from dataclasses import replace

import pytest

from crdtpubsub import ClosedError, Config, QueueFullError
from tests.contract.jobs.helpers import (
    both_apis,
    counter,
    dismiss,
    fresh,
    listener,
    next_lost,
    nothing_else,
    publish,
    take,
    until_counted,
    worker,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes

pytestmark = pytest.mark.net

FIT = 20
"""This many jobs reach the limit. A small integer takes one byte, and a job 512 more."""
SMALL = Config(jobs_bytes_max=FIT * 513)


async def fill(publisher, **options):
    """Publish 0, 1, 2 and so on until `publish_nowait` raises; return how many were accepted."""
    await publisher.wait_for("jobs", 0, timeout=WAIT_S)
    for number in range(5 * FIT):
        try:
            publisher.publish_nowait("jobs", number, **options)
        except QueueFullError as error:
            assert "Config.jobs_bytes_max" in str(error)  # noqa: PT017
            return number
    raise AssertionError("there is no limit")


async def blocked(publisher, data):
    """Return a call of `publish` once it waits at the limit."""
    waits = counter(publisher, "jobs_limit_waits")
    call = asyncio.ensure_future(publisher.publish("jobs", data))
    await until_counted(publisher, jobs_limit_waits=waits + 1)
    assert not call.done()
    return call


@pytest.mark.parametrize("prefetch", [None, 0])
@async_test
async def test_publishers_wait_in_order_until_jobs_are_finished(setup, prefetch):
    async with setup.scopes(2, config=SMALL) as [publisher, home]:
        jobs = await worker(home, prefetch=prefetch)
        assert await fill(publisher) == FIT
        calls = [await blocked(publisher, data) for data in "ab"]
        assert await take(jobs, FIT + 2) == fresh(*range(FIT), *"ab")
        assert [receipt.members for receipt in await asyncio.gather(*calls)] == [1, 1]


@both_apis
@async_test
async def test_publish_raises_after_resume_s_and_sends_to_nobody(setup):
    config = replace(SMALL, resume_s=0.3)
    async with setup.scopes(2, config=config) as [publisher, home]:
        jobs = await worker(home)
        plain = await listener(home)
        await fill(publisher)
        began_at = time.monotonic()
        with pytest.raises(QueueFullError, match="'workers' of channel 'jobs' has a backlog"):
            await publisher.publish("jobs", "refused")
        assert time.monotonic() - began_at >= config.resume_s
        for reader in (jobs, plain):
            assert await take(reader, FIT) == fresh(*range(FIT))
        await nothing_else(publisher, jobs)
        assert await take(plain) == fresh("the next")


@pytest.mark.parametrize("queue", [None, "workers"])
@async_test
async def test_publish_raises_at_once_if_the_group_has_no_worker(queue):
    async with nodes(2, config=SMALL) as [publisher, home]:
        await dismiss(home, await worker(home))
        assert await fill(publisher, queue=queue) == FIT
        with pytest.raises(QueueFullError, match="has no worker"):
            await publisher.publish("jobs", "refused", queue=queue)
        assert counter(publisher, "jobs_limit_waits") == 0
        assert await take(await worker(home), FIT) == fresh(*range(FIT))


@async_test
async def test_group_without_a_backlog_is_admitted():
    async with nodes(2, config=SMALL) as [publisher, home]:
        await worker(home)
        mail = await worker(home, channel="mail")
        news = await listener(home, "news")
        await fill(publisher)
        for channel, reader in (("mail", mail), ("news", news)):
            await publisher.publish(channel, "admitted")
            assert await take(reader) == fresh("admitted")
        assert counter(publisher, "jobs_limit_waits") == 0


@both_apis
@async_test
async def test_worker_gets_twice_the_limit_for_its_own_group(setup):
    async with setup.scopes(1, config=SMALL) as [home], await worker(home) as jobs:
        assert await fill(home) == 2 * FIT
        assert await take(jobs, 2 * FIT) == fresh(*range(2 * FIT))


@pytest.mark.parametrize("queue", [None, "audit"])
@async_test
async def test_group_without_a_worker_never_delays_other_receivers(queue):
    async with nodes(2, config=SMALL) as [publisher, home]:
        events = publisher.events()
        await dismiss(home, await worker(home))
        other = await (worker(home, queue) if queue else listener(home))
        for number in range(3 * FIT):
            await publish(publisher, number)
            job = await other.get(timeout=WAIT_S)
            assert job.data == number
            job.ack()
            await until_counted(publisher, jobs_finished=number + 1 if queue else 0)
        assert counter(publisher, "jobs_limit_waits") == 0
        assert (await next_lost(events)).reason == "given up"
        kept = counter(publisher, "jobs_waiting")
        assert kept >= FIT // 2
        assert kept + counter(publisher, "jobs_given_up") == 3 * FIT
        assert await take(await worker(home), kept) == fresh(*range(kept))


@async_test
async def test_cancelled_publish_sends_nothing():
    async with nodes(2, config=SMALL) as [publisher, home], await worker(home) as jobs:
        await fill(publisher)
        call = await blocked(publisher, "cancelled")
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        assert await take(jobs, FIT) == fresh(*range(FIT))
        await nothing_else(publisher, jobs)


@both_apis
@async_test
async def test_close_ends_the_wait_and_keeps_the_accepted_jobs(setup):
    async with setup.scopes(2, config=SMALL) as [publisher, home], await worker(home) as jobs:
        await fill(publisher)
        call = await blocked(publisher, "refused")
        await publisher.close()
        with pytest.raises(ClosedError):
            await call
        assert await take(jobs, FIT) == fresh(*range(FIT))
        await nothing_else(home, jobs)
