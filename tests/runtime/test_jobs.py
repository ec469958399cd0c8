"""Jobs: what the public API cannot show or cause. `tests/contract/jobs` has the guarantees."""

import asyncio

import pytest

from crdtpubsub import (
    Node,
)
from crdtpubsub._api.for_integrations import open_client
from crdtpubsub._protocol.delivery.buffers.batch import OpenBatch
from crdtpubsub._protocol.delivery.jobs.service import Jobs
from crdtpubsub._runtime.unread_jobs import log_deferred_warnings
from tests.support.clocks import AGE_S, age  # noqa: F401
from tests.support.coroutines import async_test
from tests.support.internals import core_of, runtime_of
from tests.support.nodes import (
    WAIT_S,
    nodes,
    until,
)

pytestmark = pytest.mark.net


@async_test
async def test_only_the_first_job_of_a_batch_for_a_node_takes_the_lock(monkeypatch):
    submit = Jobs.submit
    batches: list[OpenBatch | None] = []  # the open one at each job that takes the lock

    def noting_submit(self, *arguments, **options):
        batches.append(core_of(publisher).sender.open_batch)
        return submit(self, *arguments, **options)

    async with nodes(2) as [publisher, home]:
        workers = [await home.subscribe("jobs", queue="g") for _ in range(30)]
        await publisher.wait_for("jobs", len(workers), timeout=WAIT_S)
        monkeypatch.setattr(Jobs, "submit", noting_submit)
        for number in range(1000):
            await publisher.publish("jobs", number, key=str(number))
        await until(lambda: sum(worker.client.pending for worker in workers) == 1000)
        opened = [batch for batch in batches if batch is not None]
        assert len(opened) <= 3 * len({*map(id, opened)})


@async_test
async def test_group_of_a_command_is_not_remembered():
    async with nodes(1, bind="tcp://127.0.0.1:*") as [witness]:
        command = Node(seeds=[witness.endpoint])
        runtime_of(command).become_observer()
        async with command, command.subscribe("jobs", queue="mail"):
            await witness.wait_for("jobs", timeout=WAIT_S)
        await until(lambda: not witness.peers())
        assert (await witness.publish("jobs", "dropped")).groups == {}


@async_test
async def test_messages_that_expire_while_a_loop_outlives_its_node_are_logged(age, caplog):  # noqa: F811
    async with nodes(1) as [node]:
        jobs = await node.subscribe("jobs", max_age_s=AGE_S)
        for number in range(4):
            await node.publish("jobs", number, key="k")
        async for _ in jobs:
            await node.close()
            age()
    log_deferred_warnings()
    (warning,) = caplog.messages
    assert "3 job(s) or direct message(s) for channel 'jobs' expired in a queue" in warning


@async_test
async def test_expired_requests_and_messages_of_an_integration_are_silent(age, caplog):  # noqa: F811
    async with nodes(1) as [node]:
        inbox = open_client(node, outlives_drain=False, max_age_s=AGE_S)
        await node.send(inbox.address, None)
        worker = node.client(max_age_s=AGE_S)
        call = asyncio.create_task(node.request(worker.address, None, timeout=WAIT_S))
        await until(lambda: worker.pending)
        age()
        for client in (inbox, worker):
            with pytest.raises(TimeoutError):
                await client.get(timeout=0)
        (error,) = await asyncio.gather(call, return_exceptions=True)
        assert isinstance(error, Exception)
    assert caplog.messages == []
