"""Which member gets a request, in a channel that has a queue group."""

import asyncio
from typing import Any

import pytest

from crdtpubsub import NoMembersError, UnreachableError
from crdtpubsub.coordination import request_all
from tests.api.jobs.helpers import (
    JobError,
    dismiss,
    each_kind,
    listener,
    nothing_else,
    publish,
    take,
    worker,
)
from tests.support.adapters import scopes
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net


async def check_asked(caller: Any, responder: Any, to: Any = "jobs") -> None:
    call = asyncio.ensure_future(caller.request(to, "who", timeout=WAIT_S))
    assert (await responder.get(timeout=WAIT_S)).reply(responder.client.id)
    assert (await call).data == responder.client.id


@each_kind
@pytest.mark.parametrize("prefetch", [None, 0])
@async_test
async def test_only_workers_get_requests_while_there_is_one(
    kind: str, prefetch: int | None
) -> None:
    async with scopes(kind, 2) as (caller, home):
        plain = await listener(home)
        jobs = await worker(home, prefetch=prefetch)
        for _ in range(4):
            await check_asked(caller, jobs)
        await check_asked(caller, plain, to=plain.client.address)
        await dismiss(home, jobs)
        await check_asked(caller, plain)


@async_test
async def test_request_all_also_asks_the_members_outside_the_group() -> None:
    async with scopes("node", 2) as (caller, home):
        members = [await listener(home), await worker(home), await worker(home)]
        call = asyncio.ensure_future(request_all(caller, "jobs", "who", timeout=WAIT_S))
        for member in members:
            assert (await member.get(timeout=WAIT_S)).reply(None)
        assert [reply.data for reply in (await call).values()] == [None] * 3


@each_kind
@pytest.mark.parametrize("prefetch", [None, 0, 2])
@async_test
async def test_own_request_of_a_worker_prefers_another(kind: str, prefetch: int | None) -> None:
    async with scopes(kind, 2) as (home, other_home):
        own = await worker(home, prefetch=prefetch)
        await publish(home, "asks the others")
        await take(own)
        other = await worker(other_home, prefetch=prefetch)
        for _ in range(4):
            await check_asked(home, other)


@each_kind
@async_test
async def test_own_request_of_the_only_worker_goes_to_itself(kind: str) -> None:
    async with scopes(kind, 2) as (home, other_home):
        await listener(other_home)
        await check_asked(home, await worker(home))


@each_kind
@async_test
async def test_request_is_not_kept_for_a_group_without_a_worker(kind: str) -> None:
    async with scopes(kind, 2) as (caller, home):
        await dismiss(home, await worker(home))
        with pytest.raises(NoMembersError):
            await caller.request("jobs", "dropped", timeout=WAIT_S)
        await nothing_else(caller, await worker(home))


@each_kind
@pytest.mark.parametrize("prefetch", [None, 0])
@async_test
async def test_request_whose_worker_fails_is_not_repeated(kind: str, prefetch: int | None) -> None:
    async with scopes(kind, 2) as (caller, home):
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
