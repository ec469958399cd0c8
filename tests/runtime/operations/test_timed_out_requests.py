"""A request that is still unread at its timeout never reaches the member."""

import asyncio

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.coordination import request_all, request_each
from tests.support.coroutines import async_test
from tests.support.internals import core_of, mailbox_of
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

TIMEOUT_S = 0.2


async def time_out(node, how, data="late", **options):
    (member,) = await node.wait_for("jobs", timeout=WAIT_S)
    if how == "all":
        (error,) = (await request_all(node, "jobs", data, timeout=TIMEOUT_S)).values()
    elif how == "each":
        (error,) = [x async for _, x in request_each(node, "jobs", data, timeout=TIMEOUT_S)]
    else:
        to = member if how == "member" else "jobs"
        key = "k" if how == "key" else None
        asking = node.request(to, data, timeout=TIMEOUT_S, key=key, **options)
        (error,) = await asyncio.gather(asking, return_exceptions=True)
    assert isinstance(error, TimeoutError)


@pytest.mark.parametrize("count", [1, 2], ids=["same node", "other node"])
@pytest.mark.parametrize("how", ["channel", "member", "key", "all", "each"])
@async_test
async def test_member_skips_a_request_that_has_timed_out(how, count):
    async with nodes(count) as cluster, cluster[-1].subscribe("jobs") as jobs:
        here, there = cluster[0], cluster[-1]
        await time_out(here, how)
        await here.publish("jobs", "next", confirm=WAIT_S)
        await until(lambda: len(mailbox_of(jobs.client)) == 2)
        await until(lambda: not core_of(there)._driver.replies.owed())
        assert (await jobs.get(timeout=WAIT_S)).data == "next"
        assert there.stats().counters["expired"] == 1


@pytest.mark.parametrize("prefetch", [None, 2])
@async_test
async def test_requests_that_have_timed_out_make_room_in_a_full_queue(prefetch):
    async with nodes(2) as (here, there):
        jobs = await there.subscribe("jobs", max_pending=1, prefetch=prefetch)
        await time_out(here, "channel")
        await until(lambda: len(mailbox_of(jobs.client)))
        await until(lambda: not core_of(there)._driver.replies.owed())
        asking = asyncio.create_task(here.request("jobs", "in time", timeout=WAIT_S))
        await until(lambda: there.stats().counters["expired"])
        (request,) = await jobs.get_many(timeout=WAIT_S)
        request.reply(request.data)
        assert (await asking).data == "in time"


@pytest.mark.parametrize("prefetch", [None, 2])
@async_test
async def test_pending_omits_a_request_that_has_timed_out(prefetch):
    async with nodes(2) as (here, there), there.subscribe("jobs", prefetch=prefetch) as jobs:
        await time_out(here, "channel")
        await until(lambda: len(mailbox_of(jobs.client)))
        await until(lambda: not core_of(there)._driver.replies.owed())
        assert (jobs.client.pending, jobs.client.pending_bytes, jobs.client.dropped) == (0, 0, 1)


@async_test
async def test_larger_max_age_lets_a_member_read_a_request_late():
    async with nodes(2) as (here, there), there.subscribe("jobs") as jobs:
        await time_out(here, "channel", max_age_s=WAIT_S)
        await until(lambda: jobs.client.pending and not core_of(there)._driver.replies.owed())
        request = await jobs.get(timeout=WAIT_S)
        assert (request.data, request.wants_reply) == ("late", False)


@async_test
async def test_blocking_member_skips_a_blocking_request_that_has_timed_out():
    with SyncNode() as node, node.subscribe("jobs") as jobs:
        with pytest.raises(TimeoutError):
            await asyncio.to_thread(node.request, "jobs", "late", timeout=TIMEOUT_S)
        await until(lambda: not core_of(node)._driver.replies.owed())
        node.publish("jobs", "next")
        assert [message.data for message in jobs.get_many(timeout=WAIT_S)] == ["next"]
