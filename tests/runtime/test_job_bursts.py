"""Bursts of jobs for many workers: their order, and their cost in counted calls."""

import pytest

from crdtpubsub._protocol.delivery.buffers.batch import OpenBatch
from crdtpubsub._protocol.delivery.jobs.service import Jobs
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_only_the_first_job_of_a_batch_for_a_node_takes_the_lock(monkeypatch):
    submit = Jobs.submit
    batches: list[OpenBatch | None] = []  # the open one at each job that takes the lock

    def noting_submit(self, *arguments, **options):
        batches.append(self._sender.open_batch)
        return submit(self, *arguments, **options)

    async with nodes(2) as (boss, home):
        workers = [await home.subscribe("jobs", queue="g") for _ in range(30)]
        await boss.wait_for("jobs", len(workers), timeout=WAIT_S)
        monkeypatch.setattr(Jobs, "submit", noting_submit)
        for number in range(3000):
            await boss.publish("jobs", number, key=str(number))
        await until(lambda: sum(worker.client.pending for worker in workers) == 3000)
        opened = [batch for batch in batches if batch is not None]
        assert len(opened) <= 3 * len({*map(id, opened)})


@async_test
async def test_worker_of_two_channels_gets_a_burst_in_order():
    async with nodes(2) as (boss, home):
        both = await home.subscribe("a", queue="g")
        await both.client.join("b", queue="g")
        other = await home.subscribe("c", queue="g")
        for channel in "abc":
            await boss.wait_for(channel, 1, timeout=WAIT_S)
        for number in range(600):
            await boss.publish("acabbc"[number % 6], number)
        for worker, channels in [(both, "ab"), (other, "c")]:
            expected = [n for n in range(600) if "acabbc"[n % 6] in channels]
            assert [(await worker.get(timeout=WAIT_S)).data for _ in expected] == expected
