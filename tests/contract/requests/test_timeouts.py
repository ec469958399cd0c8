"""A request that is unread at its timeout never reaches the member. A late reply is dropped."""

import asyncio

import pytest

from crdtpubsub.coordination import request_all, request_each
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

TIMEOUT_S = 0.2


async def ask(node, how, **options):
    """Return the result or the error of a request."""
    (member,) = await node.wait_for("jobs", timeout=WAIT_S)
    if how == "all":
        (result,) = (await request_all(node, "jobs", "late", timeout=TIMEOUT_S)).values()
    elif how == "each":
        (result,) = [x async for _, x in request_each(node, "jobs", "late", timeout=TIMEOUT_S)]
    else:
        to = member if how == "member" else "jobs"
        key = "k" if how == "key" else None
        asking = node.request(to, "late", timeout=TIMEOUT_S, key=key, **options)
        (result,) = await asyncio.gather(asking, return_exceptions=True)
    return result


async def time_out(node, client, how="channel", **options):
    """Let a request time out in the client's queue."""
    while not client.pending + client.dropped:  # on a busy machine, it may expire before it is sent
        asking = asyncio.create_task(ask(node, how, **options))
        await until(lambda asking=asking: client.pending or asking.done())
        if client.pending:
            await asyncio.sleep(TIMEOUT_S)  # its timeout on the client's node has begun by now
            assert isinstance(await asking, TimeoutError)
            return
        assert isinstance(await asking, TimeoutError)
        await node.flush(timeout=WAIT_S)


@pytest.mark.parametrize(
    ("how", "count"),
    [("channel", 1), ("channel", 2), ("member", 2), ("key", 2), ("all", 2), ("each", 1)],
)
@async_test
async def test_member_skips_a_request_that_has_timed_out(how, count):
    async with nodes(count) as cluster, cluster[-1].subscribe("jobs") as jobs:
        await time_out(cluster[0], jobs.client, how)
        await cluster[0].publish("jobs", "next", confirm=WAIT_S)
        assert (await jobs.get(timeout=WAIT_S)).data == "next"
        assert jobs.client.dropped == 1


@pytest.mark.parametrize("prefetch", [None, 2])
@async_test
async def test_pending_omits_a_request_that_has_timed_out(prefetch):
    async with nodes(2) as [here, there], there.subscribe("jobs", prefetch=prefetch) as jobs:
        await time_out(here, jobs.client)
        assert (jobs.client.pending, jobs.client.pending_bytes, jobs.client.dropped) == (0, 0, 1)


@async_test
async def test_larger_max_age_lets_a_member_read_a_request_late_but_not_answer_it():
    async with nodes(2) as [here, there], there.subscribe("jobs", id="ann") as jobs:
        await time_out(here, jobs.client, max_age_s=WAIT_S)
        request = await jobs.get(timeout=WAIT_S)
        assert (request.data, request.wants_reply) == ("late", False)
        assert await request.reply("too late") is False
        assert there.stats().counters["replies_for_nobody"] == 1
        await until(lambda: here.stats().counters["replies_late"] == 1)  # only a notice


@async_test
async def test_expired_request_is_not_sent():
    async with nodes(1) as [node]:
        ann = node.client("ann")
        await ann.join("work")
        with pytest.raises(TimeoutError, match="no member was asked"):
            await node.request("work", 1, timeout=1e-9)
        assert not ann.pending


@pytest.mark.parametrize("prefetch", [None, 2])
@async_test
async def test_requests_that_have_timed_out_make_room_in_a_full_queue(prefetch):
    async with nodes(2) as [here, there]:
        jobs = await there.subscribe("jobs", max_pending=1, prefetch=prefetch)
        await time_out(here, jobs.client)
        asking = asyncio.create_task(here.request("jobs", "in time", timeout=WAIT_S))
        await until(lambda: there.stats().counters["expired"])
        (request,) = await jobs.get_many(timeout=WAIT_S)
        request.reply(request.data)
        assert (await asking).data == "in time"
