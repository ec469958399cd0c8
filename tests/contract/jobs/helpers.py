"""Workers of the queue group `workers` in the channel `jobs`, and what their publisher counts."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from crdtpubsub import Config, Lost
from tests.contract.setups import only_on
from tests.support.nodes import WAIT_S, until

anywhere = pytest.mark.parametrize("at", [0, 1], ids=["local", "remote"])
both_apis = only_on("mesh", "blocking", reason="only the API of the calling node matters")
on_one_setup = only_on("mesh", reason="no transport or scope is involved")

FINISHED = [("b", False), ("c", False)], 0
STOPPED = [("a", True), ("b", False), ("c", False)], 0
FAILED = [("a", True), ("b", False), ("c", False)], 1
"""If a worker ends in job "a": the jobs that its successor gets, and the number of failures."""

subscriptions = []
"""Those of the running test. Their nodes close them, whereas the garbage collector would warn."""


class JobError(Exception):
    """The failure of a job."""


async def listener(home, channel="jobs", **options):
    """Return a subscription once all nodes know it."""
    subscription = await home.subscribe(channel, **options)
    subscriptions.append(subscription)
    await home.synced(timeout=WAIT_S)
    return subscription


async def worker(home, queue="workers", channel="jobs", **options):
    return await listener(home, channel, queue=queue, **options)


@asynccontextmanager
async def crew(setup, count=1, *, at=1, prefetch=0, config=None, **options):
    """Yield a publisher, and workers with a prefetch that do not read yet.

    Each worker has a node of its own, or with `at=0` all are on the publisher's.
    """
    async with setup.scopes(1 + at * count, config=config or Config()) as [publisher, *homes]:
        workers = [
            await worker(home, id=f"w{number}", prefetch=prefetch, **options)
            for number, home in enumerate(homes or [publisher] * count)
        ]
        await publisher.wait_for("jobs", count, timeout=WAIT_S)
        yield publisher, *workers


async def dismiss(home, jobs):
    """Close a worker, and wait until all nodes know that."""
    await jobs.close()
    await home.synced(timeout=WAIT_S)


async def fail(jobs):
    with suppress(JobError):
        async with jobs:
            raise JobError


async def publish(home, *jobs, **options):
    for job in jobs:
        await home.publish("jobs", job, **options)


async def publish_waiting(publisher, jobs, **options):
    """Publish to busy workers, and wait until all of these jobs wait at the publisher."""
    before = counter(publisher, "jobs_waiting")
    await publish(publisher, *jobs, **options)
    await until_waiting(publisher, before + len(jobs))


async def take(jobs, count=1):
    """Read jobs singly, and return the data of each with `redelivered`."""
    read = [await jobs.get(timeout=WAIT_S) for _ in range(count)]
    return [(job.data, job.redelivered) for job in read]


async def read_data(jobs, count):
    return [data for data, _ in await take(jobs, count)]


def fresh(*jobs):
    return [(job, False) for job in jobs]


def counter(home, name):
    return home.node.stats().counters.get(name, 0)


async def until_counted(home, **expected):
    await until(lambda: all(counter(home, name) >= count for name, count in expected.items()))
    assert {name: counter(home, name) for name in expected} == expected


async def until_waiting(publisher, count):
    await until(lambda: counter(publisher, "jobs_waiting") == count)


async def until_queued(jobs, count):
    await until(lambda: jobs.client.pending == count)


async def nothing_else(publisher, jobs):
    """Check that the next job of the only worker is a new one."""
    await publisher.publish("jobs", "the next")
    assert await take(jobs) == fresh("the next")


async def check_successor(publisher, home, fate):
    expected, failures = fate
    async with await worker(home) as successor:
        assert await take(successor, len(expected)) == expected
    await until_counted(publisher, jobs_finished=3, jobs_failed=failures)


async def next_lost(events):
    async with asyncio.timeout(WAIT_S):
        while not isinstance(notice := await anext(events), Lost):
            pass
    return notice
