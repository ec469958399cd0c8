"""No job is lost if its publisher closes, or removes the workers, while the job waits."""

import pytest

from tests.contract.jobs.helpers import counter, crew, fresh, publish, publish_waiting, take, worker
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes

pytestmark = pytest.mark.net


@pytest.mark.parametrize("ending", ["flush", "close", "drain"])
@async_test
async def test_waiting_jobs_get_a_copy_and_stay_out_of_busy_workers(setup, ending, caplog):
    async with crew(setup, 2) as [publisher, ann, bob]:
        await publish_waiting(publisher, range(10))
        await getattr(publisher.node, ending)()
        assert (ann.client.pending, bob.client.pending) == (0, 0)
        assert await take(ann, 3) + await take(bob, 7) == fresh(*range(10))
        await ann.close()
        await bob.close()
    assert caplog.messages == []


@async_test
async def test_flush_and_close_do_not_wait_for_jobs_to_run(setup):
    async with setup.scopes(2) as [publisher, home], await worker(home) as jobs:
        await publish(publisher, *range(5))
        await publisher.node.flush()
        await publisher.node.close()
        assert jobs.client.pending == 5
        assert await take(jobs, 5) == fresh(*range(5))


@async_test
async def test_full_workers_adopt_the_jobs_that_they_refuse_during_the_close(caplog):
    async with nodes(3) as [publisher, *homes]:
        for home in homes:
            await worker(home, max_pending=1)
        with caplog.at_level("INFO", "crdtpubsub"):
            for number in range(60):
                publisher.publish_nowait("jobs", number)
            await publisher.close()
        assert "saved" not in caplog.text
        assert sum(counter(home, "jobs_adopted") for home in homes) == 60


@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_waiting_jobs_outlive_the_scope_of_their_publisher(sharded):
    async with nodes(2) as [here, there]:
        publisher, home = [node.scope("shop", sharded=sharded) for node in (here, there)]
        jobs = await worker(home, prefetch=0)
        await publish(publisher, *"abc", queue="workers")
        await publisher.close()
        assert await take(jobs, 3) == fresh(*"abc")
        await here.flush(timeout=WAIT_S)


# ---------------------------------------------------------------- the publisher's own workers


@pytest.mark.parametrize("how", ["close", "leave", "leave_many", "removal"])
@async_test
async def test_own_last_worker_gets_the_jobs_before_it_leaves(how):
    async with nodes(1) as [node]:
        workers = [await worker(node, prefetch=0) for _ in range(2)]
        await publish_waiting(node, range(3))
        for jobs in workers:
            assert counter(node, "jobs_waiting") == 3
            if how == "close":
                await jobs.close()
            elif how == "leave":
                await jobs.client.leave("jobs")
            elif how == "leave_many":
                await node.leave_many([("jobs", jobs.client)])
            else:
                (member,) = [x for x in node.members("jobs") if x.id == jobs.client.id]
                await node.leave("jobs", member)
        assert await take(workers[-1], 3) == fresh(0, 1, 2)
