"""`ack` finishes a job, and `nack` fails it. With `auto_ack=False`, nothing else finishes it."""

import asyncio
import gc
import pickle

import pytest

from crdtpubsub import ConfigError
from tests.contract.jobs.helpers import (
    STOPPED,
    anywhere,
    both_apis,
    check_successor,
    publish,
    until_counted,
    worker,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@anywhere
@async_test
async def test_without_auto_ack_only_ack_finishes_a_job(setup, at):
    async with setup.scopes(2) as homes:
        jobs = await worker(homes[at], auto_ack=False)
        await publish(homes[0], *"abc")
        a, b, c = [await jobs.get(timeout=WAIT_S) for _ in range(3)]
        await asyncio.to_thread(b.ack)
        b.nack()  # it has ended already
        await until_counted(homes[0], jobs_finished=1)
        a.nack()
        a.ack()
        again = await jobs.get(timeout=WAIT_S)
        assert (again.data, again.redelivered, a.redelivered) == ("a", True, False)
        await jobs.close()
        c.ack()
        again.ack()
        await until_counted(homes[0], jobs_finished=3, jobs_failed=1)


@async_test
async def test_unacknowledged_job_is_repeated_after_its_node_closes(setup):
    async with setup.scopes(2) as [publisher, home]:
        jobs = await worker(home, auto_ack=False)
        await publish(publisher, *"abc")
        job = await jobs.get(timeout=WAIT_S)
        await home.node.close()
        job.ack()  # too late
        await check_successor(publisher, publisher, STOPPED)


@pytest.mark.parametrize("is_closed", [False, True], ids=["open", "closed"])
@both_apis
@async_test
async def test_job_fails_if_its_message_is_dropped_without_an_ack(
    setup, is_closed, monkeypatch, caplog
):
    monkeypatch.setattr("crdtpubsub._runtime.io.thread.CHECK_DROPPED_S", 0.0)  # check at once
    async with setup.scopes(2) as [publisher, home]:
        jobs = await worker(home, auto_ack=False)
        await publish(publisher, "kept", "dropped")
        kept = await jobs.get(timeout=WAIT_S)
        await jobs.get(timeout=WAIT_S)
        if is_closed:
            await jobs.close()
            jobs = await worker(publisher)
        gc.collect()
        again = await jobs.get(timeout=WAIT_S)
        assert (again.data, again.redelivered) == ("dropped", True)
        again.ack()
        kept.ack()
        await until_counted(publisher, jobs_finished=2, jobs_failed=1)
        await until(lambda: "were garbage-collected without ack" in caplog.text)


@async_test
async def test_drain_waits_for_the_ack_of_another_task():
    async with nodes(2) as [publisher, home]:
        jobs = await worker(home, auto_ack=False)
        await publish(publisher, "a")
        job = await jobs.get(timeout=WAIT_S)
        drain = asyncio.create_task(home.drain(timeout=WAIT_S))
        await until(lambda: not publisher.members("jobs"))
        assert not (await asyncio.wait([drain], timeout=0.1))[0]
        job.ack()
        await drain
        await until_counted(publisher, jobs_finished=1)


@async_test
async def test_copy_of_a_job_cannot_be_acknowledged():
    async with nodes(1) as [node], await worker(node) as jobs:
        await publish(node, "a", headers={"trace": "7"})
        (await jobs.get(timeout=WAIT_S)).nack()
        copy = pickle.loads(pickle.dumps(await jobs.get(timeout=WAIT_S)))
        assert (copy.data, copy.headers, copy.redelivered) == ("a", {"trace": "7"}, True)
        for end in (copy.ack, copy.nack):
            with pytest.raises(ConfigError, match="on the original"):
                end()
