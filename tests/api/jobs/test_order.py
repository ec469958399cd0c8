"""One publisher's jobs of one key start in order, wherever they have waited."""

from typing import Any

import pytest

from tests.api.jobs.helpers import (
    dismiss,
    each_kind,
    fresh,
    node_of,
    publish,
    take,
    until_queued,
    worker,
)
from tests.contract.workers import key_of
from tests.support.adapters import scopes
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net


@each_kind
@pytest.mark.parametrize("options", [{}, {"max_pending": 3}, {"prefetch": 0}], ids=repr)
@pytest.mark.parametrize("publisher_closes", [False, True])
@async_test
async def test_jobs_of_a_key_start_in_order_at_its_owner(
    kind: str, options: dict[str, Any], publisher_closes: bool
) -> None:
    async with scopes(kind, 3) as (publisher, *homes):
        workers = [await worker(home, **options) for home in homes]
        await publisher.wait_for("jobs", 2, timeout=WAIT_S)
        keys = [key_of(publisher, jobs.client.id) for jobs in workers]
        for number in range(30):
            for key in keys:
                await publish(publisher, [key, number], key=key)
        if publisher_closes:
            await node_of(publisher).close()
        # The first worker is idle while the second has unread jobs.
        for jobs, key in zip(workers, keys, strict=True):
            assert await take(jobs, 30) == fresh(*[[key, number] for number in range(30)])
            with pytest.raises(TimeoutError):
                await jobs.get(timeout=0.05)


@each_kind
@async_test
async def test_new_jobs_of_a_key_follow_those_that_have_waited(kind: str) -> None:
    async with scopes(kind, 2) as (publisher, home):
        await publish(publisher, *range(50), key="order-17", queue="workers")
        async with await worker(home) as jobs:
            await publish(publisher, *range(50, 100), key="order-17")
            assert await take(jobs, 100) == fresh(*range(100))


@each_kind
@async_test
async def test_jobs_of_a_key_keep_their_order_when_the_only_worker_restarts(kind: str) -> None:
    async with scopes(kind, 3) as (publisher, home, other_home):
        first = await worker(home)
        await publish(publisher, *range(10), key="order-17")
        await until_queued(first, 10)
        await node_of(home).close()
        await publish(publisher, *range(10, 20), key="order-17")
        assert await take(await worker(other_home), 20) == fresh(*range(20))


@each_kind
@async_test
async def test_unread_jobs_of_a_key_move_in_order_to_its_next_owner(kind: str) -> None:
    async with scopes(kind, 3) as (publisher, home, other_home):
        first = await worker(home)
        await publish(publisher, *range(10), key="order-17")
        await until_queued(first, 10)
        await dismiss(home, first)
        async with await worker(other_home) as second:
            assert await take(second, 10) == fresh(*range(10))
