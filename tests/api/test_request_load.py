"""Requests beside busy workers: the choice of a member, and expiry in a backlog."""

import asyncio

import pytest

from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, begin_request, joined, message, nodes, nothing_before, until


@async_test
async def test_request_goes_to_the_member_with_the_fewest_open():
    async with nodes(2) as (here, there):
        workers = [await joined(there, name, "work") for name in "abc"]

        async def answer(name, request, call):
            await request.reply(name)
            return (await call).data

        slow = await begin_request(here, workers)
        chosen = [await answer(*await begin_request(here, workers)) for _ in range(6)]
        assert chosen == chosen[:2] * 3
        assert sorted([*chosen[:2], await answer(*slow)]) == [*"abc"]
        assert sorted([await answer(*await begin_request(here, workers)) for _ in range(3)]) == [
            *"abc"
        ]


@pytest.mark.parametrize("count", [1, 2], ids=["local", "remote"])
@async_test
async def test_retry_does_not_wait_behind_expired_requests(count):
    async with nodes(count) as cluster:
        here, worker = cluster[0], await joined(cluster[-1], "worker", "work")
        calls = [here.request("work", n, timeout=0.5, max_age_s=0.05) for n in range(20)]
        calls.append(here.request("work", "late", timeout=0.5, max_age_s=WAIT_S))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(error, TimeoutError) for error in errors)
        retry = asyncio.create_task(here.request("work", "retry", timeout=WAIT_S, max_age_s=WAIT_S))
        assert (await message(worker)).data == "late"
        request = await message(worker)
        await request.reply(request.data)
        assert (await retry).data == "retry"


@async_test
async def test_expired_request_times_out_and_goes_to_no_other_member():
    async with nodes(2) as (here, there):
        workers = [await joined(there, name, "work") for name in "ab"]
        call = asyncio.create_task(here.request("work", 1, timeout=1.5, max_age_s=0.5))
        await until(lambda: any(worker.pending for worker in workers))
        await asyncio.sleep(0.55)  # its age
        for worker in workers * 2:
            await nothing_before(worker, here)
        with pytest.raises(TimeoutError):
            await call
