"""A job or direct message that exceeds its `max_age_s` is dropped, and logged once."""

import gc
import re
from itertools import product

import pytest

from crdtpubsub import ClosedError
from tests.contract.jobs.helpers import (
    crew,
    fresh,
    publish,
    publish_waiting,
    take,
    until_counted,
    worker,
)
from tests.support.clocks import AGE_S
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


def expired(messages):
    found = [re.search(r"(\d+) job.* for (.*) expired in a queue", text) for text in messages]
    assert all(found), messages
    return sorted([(int(match[1]), match[2]) for match in found])


async def read_nothing(reader):
    with pytest.raises((TimeoutError, ClosedError)):
        await reader.get(timeout=0)


@pytest.mark.parametrize("has_worker", [False, True], ids=["no worker", "busy worker"])
@async_test
async def test_job_expires_while_it_waits_at_its_publisher(setup, has_worker, caplog):
    async with crew(setup) as [publisher, jobs]:
        if not has_worker:
            await jobs.close()
            await until(lambda: not publisher.members("jobs"))
        await publish_waiting(publisher, ["stays"])
        await publish(publisher, "expires", max_age_s=0.05)
        await until_counted(publisher, expired=1)
        await publish(publisher, "last")
        if not has_worker:
            jobs = await worker(publisher)
        assert await take(jobs, 2) == fresh("stays", "last")
    assert "1 job(s) or direct message(s) for channel 'jobs' expired" in caplog.text


WHILE_READABLE = ["full", "read after close"]  # at the other times, a job returns to its owner
LATER = ["collected", "node closes", "drain", "read after all"]


@pytest.mark.parametrize(
    ("queue", "when"), [*product(["workers", None], WHILE_READABLE), *product([None], LATER)]
)
@async_test
async def test_expiry_is_logged_once_however_a_message_leaves_the_queue(queue, when, age, caplog):
    async with nodes(2) as [publisher, home]:
        jobs = await home.subscribe("a", "b", queue=queue, max_pending=5)
        with io_thread_busy(publisher):  # so that they are queued as runs
            for channel in "aabbb":
                await publisher.publish(channel, None, key="k", max_age_s=AGE_S)
        await until(lambda: jobs.client.pending == 5)
        age()
        if when == "full":
            await publisher.publish("a", "fresh", key="k", confirm=WAIT_S)
            assert (await jobs.get(timeout=WAIT_S)).data == "fresh"
            await jobs.close()
        elif when == "read after close":
            await jobs.close()
            await read_nothing(jobs)
        elif when == "collected":
            await jobs.close()
            jobs = None
            gc.collect()
        elif when == "drain":
            await home.drain()
    if when == "read after all":
        await read_nothing(jobs)
    assert expired(caplog.messages) == [(2, "channel 'a'"), (3, "channel 'b'")]
