"""One worker of each queue group gets a job. The workers share the jobs evenly."""

from collections import Counter

import pytest

from crdtpubsub import ConfigError, InvalidNameError, Outcome
from tests.contract.jobs.helpers import (
    anywhere,
    fresh,
    listener,
    publish,
    take,
    until_counted,
    until_queued,
    worker,
)
from tests.support.clocks import woken_after
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import PATIENT, WAIT_S, message, nodes, until

pytestmark = pytest.mark.net


async def shares(workers, count):
    """Return the jobs of each worker, once that many have arrived."""
    await until(lambda: sum(jobs.client.pending for jobs in workers) >= count)
    return [[job.data for job in await jobs.get_many(timeout=0)] for jobs in workers]


def assert_even(counts):
    """Allow 20 % deviation: on a busy machine a briefly suspected node is skipped."""
    mean = sum(counts) / len(counts)
    assert 0.8 * mean <= min(counts) <= max(counts) <= 1.2 * mean, counts


@async_test
async def test_jobs_of_several_publishers_are_spread_evenly_and_in_order(setup):
    async with setup.scopes(3) as homes:
        workers = [await worker(home) for home in homes * 2]
        for home in homes:
            await home.wait_for("jobs", len(workers), timeout=WAIT_S)
        published = [[at, number] for number in range(60) for at in range(3)]
        for job in published:
            assert homes[job[0]].publish_nowait("jobs", job) == 1
        got = await shares(workers, len(published))
        assert sorted(job for share in got for job in share) == sorted(published)
        assert_even([len(share) for share in got])
        for share in got:
            assert sorted(share, key=lambda job: job[0]) == sorted(share)


@async_test
async def test_receipts_count_one_worker_of_each_group_and_all_other_members(setup):
    async with setup.scopes(2) as [here, there]:
        local, remote = await worker(here), await worker(there)
        others = [await worker(there, "audit"), await listener(here), await listener(there)]
        await here.wait_for("jobs", 5, timeout=WAIT_S)
        clients = Counter()
        for number in range(10):
            receipt = await here.publish("jobs", number, confirm=WAIT_S)
            assert receipt.members == 4
            assert receipt.groups == dict.fromkeys(["audit", "workers"], Outcome.DELIVERED)
            clients.update(receipt.clients)
        assert clients == {
            here.node.id: 10 + local.client.pending,
            there.node.id: 20 + remote.client.pending,
        }
        assert local.client.pending + remote.client.pending == 10
        receipt = await here.publish("jobs", 10)
        assert receipt.owners == {here.node.id: Outcome.DELIVERED, there.node.id: Outcome.QUEUED}
        for other in others:
            assert await take(other, 11) == fresh(*range(11))


@async_test
async def test_joining_again_changes_the_queue_group_if_given():
    async with nodes(1) as [a]:
        client = a.client("ann")
        await client.join("jobs")
        await client.join("jobs", queue="workers")
        assert [m.group for m in a.members("jobs")] == ["workers"]
        await client.join("jobs", meta={"n": 1})
        assert [(m.group, m.meta) for m in a.members("jobs")] == [("workers", {"n": 1})]
        await client.update("jobs", meta=None)
        assert [m.group for m in a.members("jobs")] == ["workers"]
        with pytest.raises(InvalidNameError):
            await client.join("jobs", queue="")
        with pytest.raises(InvalidNameError):
            a.subscribe("jobs", queue="two\nlines")
        with pytest.raises(ConfigError):
            a.subscribe(queue="workers")


@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_job_waits_for_a_full_worker_whatever_its_overflow(overflow):
    async with nodes(1) as [a]:
        client = a.client("ann", max_pending=1, overflow=overflow)
        await client.join("jobs", queue="workers")
        assert [a.publish_nowait("jobs", n) for n in range(3)] == [1, 1, 1]
        assert [(await message(client)).data for _ in range(3)] == [0, 1, 2]
        assert (client.closed, client.dropped) == (False, 0)


@async_test
async def test_jobs_wait_for_room_in_a_full_queue(setup):
    async with setup.scopes(2) as [publisher, home], await worker(home, max_pending=2) as jobs:
        await publish(publisher, *range(10))
        await until_counted(publisher, jobs_waiting=8)
        assert await take(jobs, 10) == fresh(*range(10))
        assert jobs.client.dropped == 0


@anywhere
@async_test
async def test_new_worker_gets_the_unread_jobs_of_a_stuck_one(setup, at):
    async with setup.scopes(2) as homes:
        stuck = await worker(homes[at])
        await publish(homes[0], *range(9))
        assert await take(stuck) == fresh(0)
        await until_queued(stuck, 8)
        async with await worker(homes[1]) as idle:
            assert await take(idle, 8) == fresh(*range(1, 9))
        assert stuck.client.pending == 0


@async_test
async def test_job_is_redelivered_even_if_its_reader_wakes_before_the_io_thread():
    """After a long pause, a worker's unread jobs may have run elsewhere."""
    async with (
        nodes(2, config=PATIENT) as [publisher, home],
        home.subscribe("jobs", queue="workers") as jobs,
    ):
        for number in range(2):
            await publisher.publish("jobs", number)
        await until(lambda: jobs.client.pending == 2)
        first = await jobs.get(timeout=WAIT_S)
        with io_thread_busy(home):
            second = await jobs.get(timeout=WAIT_S)
            assert not second.redelivered
            with woken_after(home, PATIENT.resume_s):
                assert second.redelivered
                assert not first.redelivered
