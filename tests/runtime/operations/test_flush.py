"""A flush reports the state in which its wait has ended."""

import asyncio

import pytest

from tests.runtime.helpers import hold
from tests.support.coroutines import async_test
from tests.support.internals import runtime_of
from tests.support.nodes import nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_job_that_is_lent_after_the_wait_is_not_missing():
    async with nodes(2) as (here, there), there.subscribe("jobs", queue="g", prefetch=0) as jobs:
        await here.publish("jobs", 1)
        flush = runtime_of(here).begin_flush()
        runtime_of(here).request_acks()
        await until(flush.record_if_settled)  # the job has a backup
        hold(here, there, held=True)
        reading = asyncio.ensure_future(jobs.get())
        await until(lambda: not flush.is_settled())  # its loan is unconfirmed
        missing = flush.end()
        hold(here, there, held=False)
        assert (await reading).data == 1
        assert not missing
