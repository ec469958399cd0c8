"""In a channel with a queue group, only its workers get requests. A request is no job."""

import asyncio

import pytest

from crdtpubsub import NoMembersError, UnreachableError
from tests.contract.jobs.helpers import (
    JobError,
    dismiss,
    listener,
    nothing_else,
    publish,
    take,
    worker,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes

pytestmark = pytest.mark.net


async def check_asked(caller, responder, to="jobs"):
    call = asyncio.ensure_future(caller.request(to, "who", timeout=WAIT_S))
    assert (await responder.get(timeout=WAIT_S)).reply(responder.client.id)
    assert (await call).data == responder.client.id


@pytest.mark.parametrize("prefetch", [None, 0])
@async_test
async def test_only_workers_get_requests_while_there_is_one(setup, prefetch):
    async with setup.scopes(2) as [caller, home]:
        plain = await listener(home)
        jobs = await worker(home, prefetch=prefetch)
        for _ in range(4):
            await check_asked(caller, jobs)
        await check_asked(caller, plain, to=plain.client.address)
        await dismiss(home, jobs)
        await check_asked(caller, plain)


@pytest.mark.parametrize("prefetch", [None, 0, 2])
@async_test
async def test_own_request_of_a_worker_prefers_another(prefetch):
    async with nodes(2) as [home, other_home]:
        own = await worker(home, prefetch=prefetch)
        await publish(home, "asks the others")
        await take(own)
        other = await worker(other_home, prefetch=prefetch)
        for _ in range(4):
            await check_asked(home, other)


@async_test
async def test_request_is_not_kept_for_a_group_without_a_worker(setup):
    async with setup.scopes(2) as [caller, home]:
        await dismiss(home, await worker(home))
        with pytest.raises(NoMembersError):
            await caller.request("jobs", "dropped", timeout=WAIT_S)
        await nothing_else(caller, await worker(home))


@pytest.mark.parametrize("prefetch", [None, 0])
@async_test
async def test_request_whose_worker_fails_is_not_repeated(setup, prefetch):
    async with setup.scopes(2) as [caller, home]:
        jobs = await worker(home, prefetch=prefetch)
        call = asyncio.ensure_future(caller.request("jobs", "once", timeout=WAIT_S))
        with pytest.raises(JobError):  # noqa: PT012
            async with jobs:
                await take(jobs)
                other = await worker(home)
                raise JobError
        with pytest.raises(UnreachableError):
            await call
        await nothing_else(caller, other)
