"""Jobs wait for a group without a worker: one that has lost it, or one that `publish` names."""

import logging

import pytest

from crdtpubsub import Config, Lost, NoMembersError, Outcome
from tests.contract.jobs.helpers import (
    counter,
    dismiss,
    fresh,
    listener,
    next_lost,
    nothing_else,
    publish,
    take,
    until_counted,
    until_queued,
    worker,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes

pytestmark = pytest.mark.net

QUEUED = {"workers": Outcome.QUEUED}


@pytest.mark.parametrize("key", [None, "order-17"])
@async_test
async def test_group_outlives_its_last_worker(setup, key):
    async with setup.scopes(2) as [publisher, home]:
        await dismiss(home, await worker(home))
        receipt = await publisher.publish("jobs", "a", key=key)
        assert (receipt.members, receipt.owners, receipt.groups) == (0, {}, QUEUED)
        await publish(publisher, *"bc", key=key)
        assert counter(publisher, "jobs_waiting") == 3
        async with await worker(home) as jobs:
            assert await take(jobs, 3) == fresh(*"abc")


@async_test
async def test_message_that_reaches_nobody_is_dropped(setup):
    async with setup.scopes(2) as [publisher, home]:
        assert (await publisher.publish("jobs", "dropped")).groups == {}
        await publisher.node.flush()
        async with await worker(home) as jobs:
            await nothing_else(publisher, jobs)


@async_test
async def test_confirmed_job_is_kept_only_if_the_channel_has_another_member(setup):
    async with setup.scopes(2) as [publisher, home]:
        await dismiss(home, await worker(home))
        with pytest.raises(NoMembersError):
            (await publisher.publish("jobs", "withdrawn", confirm=WAIT_S)).check()
        plain = await listener(home)
        receipt = (await publisher.publish("jobs", "a", confirm=3600)).check()
        assert (receipt.members, receipt.groups) == (1, QUEUED)
        assert await take(plain) == fresh("a")
        assert await take(await worker(home)) == fresh("a")


@pytest.mark.parametrize("how", ["key", "exclude"])
@async_test
async def test_message_that_misses_the_only_member_has_none_in_its_receipt(how):
    async with nodes(1) as [node]:
        await dismiss(node, await worker(node))
        async with node.subscribe(pattern="job*") as plain:
            options = {"key": "k"} if how == "key" else {"exclude": plain.client}
            with pytest.raises(NoMembersError):
                (await node.publish("jobs", "withdrawn", confirm=WAIT_S, **options)).check()
            assert counter(node, "jobs_waiting") == 0
            assert (await node.publish("jobs", "for all")).members == 1
            assert (await node.publish("jobs", "kept", **options)).members == 0


@pytest.mark.slow
@pytest.mark.parametrize(("at", "were_lent"), [(0, False), (0, True), (1, True)])
@async_test
async def test_only_named_jobs_outlast_forget_after_s(at, were_lent, caplog):
    config = Config(forget_after_s=0.5, suspicion_mult=0.05, suspicion_max_mult=1)
    async with nodes(1 + at, config=config) as homes:
        publisher = homes[0]
        events = publisher.events()
        last = await worker(homes[at])
        if not were_lent:
            await last.close()
        await publish(publisher, "given up")
        await publish(publisher, "named", queue="workers")
        if were_lent:
            await until_queued(last, 2)
            await last.close()
        assert await next_lost(events) == Lost(publisher.id, 1, "given up")
        assert (await publisher.publish("jobs", "dropped")).groups == {}
        async with await worker(publisher) as jobs:
            assert await take(jobs) == fresh("named")
            await nothing_else(publisher, jobs)
    (error,) = [x.getMessage() for x in caplog.records if x.levelno >= logging.ERROR]
    assert "has had no worker for Config.forget_after_s" in error


# ---------------------------------------------------------------- publish(queue=)


@pytest.mark.parametrize("key", [None, "order-17"])
@async_test
async def test_named_group_gets_jobs_before_its_first_worker(setup, key):
    async with setup.scopes(2) as [publisher, home]:
        assert (await publisher.publish("jobs", "a", queue="workers", key=key)).groups == QUEUED
        assert publisher.publish_nowait("jobs", "b", queue="workers", key=key) == 0
        await publisher.node.close()
        async with await worker(home) as jobs:
            assert await take(jobs, 2) == fresh(*"ab")


@async_test
async def test_named_group_is_added_to_the_other_receivers(setup):
    async with setup.scopes(2) as [publisher, home]:
        audit = await worker(home, "audit")
        await publish(publisher, "a")  # later messages may join its batch
        await publish(publisher, "b", queue="workers")
        plain = await listener(home)
        await publish(publisher, "c", queue="workers")
        await publish(publisher, "d", queue="audit")
        assert await take(audit, 4) == fresh(*"abcd")
        assert await take(plain, 2) == fresh(*"cd")
        async with await worker(home) as jobs:
            assert await take(jobs, 2) == fresh(*"bc")
            await nothing_else(publisher, jobs)


@async_test
async def test_confirmed_job_for_a_named_group_is_withdrawn_at_its_timeout(setup):
    async with setup.scopes(2) as [publisher, home]:
        await publisher.wait_for("jobs", 0, timeout=WAIT_S)
        receipt = await publisher.publish("jobs", "withdrawn", queue="workers", confirm=0.05)
        assert (receipt.complete, receipt.groups) == (False, {"workers": Outcome.REFUSED_NOBODY})
        await until_counted(publisher, jobs_waiting=0)
        await nothing_else(publisher, await worker(home))
