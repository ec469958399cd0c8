"""After a long pause, a worker's unread jobs may have run elsewhere."""

import pytest

from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_job_is_redelivered_even_if_its_reader_wakes_before_the_io_thread(monkeypatch):
    async with (
        nodes(2, config=PATIENT) as (publisher, worker),
        worker.subscribe("jobs", queue="workers") as jobs,
    ):
        for number in range(2):
            await publisher.publish("jobs", number)
        await until(lambda: jobs.client.pending == 2)
        first = await jobs.get(timeout=WAIT_S)
        post = core_of(worker).dispatcher.jobs.post
        now = post.clock
        with io_thread_busy(worker), monkeypatch.context() as patch:
            second = await jobs.get(timeout=WAIT_S)
            assert not second.redelivered
            patch.setattr(post, "clock", lambda: now() + PATIENT.resume_s)
            assert second.redelivered
            assert not first.redelivered
