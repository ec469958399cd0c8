"""Workers of the queue group `workers` in the channel `jobs`, and what their publisher counts."""

import asyncio
from typing import Any, Final

import pytest

from crdtpubsub import Lost
from tests.support.nodes import WAIT_S, until

each_kind: Final = pytest.mark.parametrize("kind", ["node", "sharded", "blocking node"])
both_apis: Final = pytest.mark.parametrize("kind", ["node", "blocking node"])


class JobError(Exception):
    """The failure of a job."""


def node_of(scope: Any) -> Any:
    return getattr(scope, "node", scope)


subscriptions: Final[list[Any]] = []
"""Those of the running test. Their nodes close them, whereas the garbage collector would warn."""


async def listener(home: Any, channel: str = "jobs", **options: Any) -> Any:
    """Return a subscription once all nodes know it."""
    subscription = await home.subscribe(channel, **options)
    subscriptions.append(subscription)
    await home.synced(timeout=WAIT_S)
    return subscription


async def worker(home: Any, queue: str = "workers", channel: str = "jobs", **options: Any) -> Any:
    return await listener(home, channel, queue=queue, **options)


async def dismiss(home: Any, jobs: Any) -> None:
    """Close a worker, and wait until all nodes know that."""
    await jobs.close()
    await home.synced(timeout=WAIT_S)


async def publish(home: Any, *jobs: Any, **options: Any) -> None:
    for job in jobs:
        await home.publish("jobs", job, **options)


async def take(jobs: Any, count: int = 1) -> list[tuple[Any, bool]]:
    """Read jobs singly, and return the data of each with `redelivered`."""
    read = [await jobs.get(timeout=WAIT_S) for _ in range(count)]
    return [(job.data, job.redelivered) for job in read]


def fresh(*jobs: Any) -> list[tuple[Any, bool]]:
    return [(job, False) for job in jobs]


def counter(home: Any, name: str) -> int:
    return node_of(home).stats().counters.get(name, 0)


async def until_counted(home: Any, **expected: int) -> None:
    await until(lambda: all(counter(home, name) >= count for name, count in expected.items()))
    assert {name: counter(home, name) for name in expected} == expected


async def until_queued(jobs: Any, count: int) -> None:
    await until(lambda: jobs.client.pending == count)


async def nothing_else(publisher: Any, jobs: Any) -> None:
    """Check that the next job of the only worker is a new one."""
    await publisher.publish("jobs", "the next")
    assert await take(jobs) == fresh("the next")


async def next_lost(events: Any) -> Lost:
    async with asyncio.timeout(WAIT_S):
        while not isinstance(notice := await anext(events), Lost):
            pass
    return notice
