"""A failed job is repeated at once, then later and alone, and is then given up."""

import logging
import time
from contextlib import suppress

import pytest

from crdtpubsub import Lost
from tests.contract.jobs.helpers import (
    JobError,
    anywhere,
    counter,
    fresh,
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


@pytest.mark.parametrize("key", [None, "order-17"])
@async_test
async def test_first_repeat_is_immediate_and_the_second_delays_no_other_job(key):
    async with nodes(2) as [publisher, home], await worker(home) as jobs:
        await publish(publisher, "poison", key=key)
        for is_repeat in (False, True):
            job = await jobs.get(timeout=WAIT_S)
            assert (job.data, job.redelivered) == ("poison", is_repeat)
            job.nack()
        await until_counted(publisher, jobs_failed=2, jobs_waiting=1)
        await nothing_else(publisher, jobs)


@async_test
async def test_third_run_is_late_and_alone(setup, retry_delay_s):
    async with setup.scopes(2) as [publisher, home], await worker(home) as jobs:
        await publish(publisher, "poison")
        (await jobs.get(timeout=WAIT_S)).nack()
        second = await jobs.get(timeout=WAIT_S)
        failed_at = time.monotonic()
        second.nack()
        assert await take(jobs) == [("poison", True)]
        assert time.monotonic() - failed_at >= retry_delay_s
        await publish(publisher, *"ab")
        await until_counted(publisher, jobs_waiting=2)
        assert jobs.client.pending == 0
        assert await take(jobs, 2) == fresh(*"ab")
        assert counter(publisher, "jobs_given_up") == 0


@pytest.mark.usefixtures("retry_delay_s")
@anywhere
@async_test
async def test_job_is_given_up_after_three_failures(setup, at, caplog):
    async with setup.scopes(2) as homes:
        publisher = homes[0].node
        events = publisher.events()
        await publish(homes[0], "poison", queue="workers")
        for run in range(3):
            with suppress(JobError):
                async with await worker(homes[at]) as jobs:
                    assert await take(jobs) == [("poison", run > 0)]
                    raise JobError
        assert await next_lost(events) == Lost(publisher.id, 1, "given up")
        await until_counted(publisher, jobs_failed=3, jobs_given_up=1, jobs_waiting=0)
        async with await worker(homes[at]) as jobs:
            await nothing_else(homes[0], jobs)
    (error,) = [x.getMessage() for x in caplog.records if x.levelno >= logging.ERROR]
    assert "gave up 1 job(s) of queue group 'workers' of channel 'jobs' after three" in error


@pytest.mark.usefixtures("retry_delay_s")
@async_test
async def test_failures_survive_an_adoption(setup):
    async with setup.scopes(2) as [publisher, home], await worker(home) as jobs:
        await publish(publisher, "poison")
        (await jobs.get(timeout=WAIT_S)).nack()
        second = await jobs.get(timeout=WAIT_S)
        await publisher.node.close()
        second.nack()
        (await jobs.get(timeout=WAIT_S)).nack()
        await until_counted(home, jobs_given_up=1)
