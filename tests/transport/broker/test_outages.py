"""A running node loses its broker.

`tests/sim/failures` judges the protocol in an outage. These tests add the waits of the runtime,
which the simulator does not run.
"""

import asyncio
from contextlib import AsyncExitStack

import pytest

from crdtpubsub import Config
from crdtpubsub._protocol.engine.membership import brokered as brokered_module
from crdtpubsub._protocol.waits import departure
from crdtpubsub._runtime.status import CLOSE_MAX_S
from crdtpubsub.coordination import Election
from tests.support.brokers import brokered, linked
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, joined, until
from tests.transport.broker.helpers import behind_a_line, only

pytestmark = [pytest.mark.net, only("redis")]

ENDS = pytest.mark.parametrize("end", ["flush", "drain"])


@async_test
async def test_drain_keeps_its_timeout_if_only_its_leaves_are_unsent(broker):
    async with brokered(broker.url, broker.url) as (node, _):
        await joined(node, "worker", "jobs")
        broker.kill()
        await until(lambda: not node.connected)
        async with asyncio.timeout(CLOSE_MAX_S - 1):
            await node.drain(timeout=0.3)


@async_test
async def test_burst_waits_at_a_full_buffer_through_an_outage(broker):
    config = Config(outbox_bytes_max=2**20, publish_stall_s=0.02)
    async with brokered(broker.url, broker.url, config=config) as (reader, writer):
        client = reader.client()
        await client.join("room", wait="all", timeout=WAIT_S)
        await writer.wait_for("room", timeout=WAIT_S)
        broker.kill()

        async def burst():
            for number in range(30):
                await writer.publish("room", [number, bytes(100_000)])

        publishing = asyncio.create_task(burst())
        await until(lambda: writer.stats().counters["waited_in_line"])
        broker.start()
        await publishing
        assert [(await client.get(timeout=WAIT_S)).data[0] for _ in range(30)] == [*range(30)]


@ENDS
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_wait_for_delivery_outlasts_a_peer_that_is_hidden_meanwhile(broker, end):
    async with brokered(broker.url) as (publisher,), behind_a_line(broker) as (reader, line):
        client = await joined(reader, "reader", "room")
        await publisher.wait_for("room", timeout=WAIT_S)
        line.silence()
        await publisher.publish("room", "ping")
        ending = asyncio.create_task(getattr(publisher, end)(timeout=3 * WAIT_S))
        await asyncio.sleep(0)  # the call notes who is hidden already
        await line.close()
        await until(lambda: ending.done() or not publisher.count("room"))
        line.mend()
        await line.listen()
        await ending
        assert (await client.get()).data == "ping"


@async_test
async def test_drain_loses_no_job_of_a_publisher_that_reconnects_later(broker, monkeypatch):
    monkeypatch.setattr(departure, "PAUSE_S", 0.02)
    monkeypatch.setattr(brokered_module, "BROKER_RECONNECT_S", WAIT_S)

    async def work():
        return [job.data async for job in jobs]

    async with (
        behind_a_line(broker) as (publisher, publishers_line),
        behind_a_line(broker) as (worker, workers_line),
        worker.subscribe("jobs", queue="workers") as jobs,
    ):
        await publisher.wait_for("jobs", timeout=WAIT_S)
        await asyncio.gather(publishers_line.close(), workers_line.close())
        await until(lambda: not (publisher.connected or worker.connected))
        for number in range(20):
            await publisher.publish("jobs", number)
        working = asyncio.create_task(work())
        ending = asyncio.create_task(worker.drain(timeout=3 * WAIT_S))
        await workers_line.listen()
        await until(lambda: worker.connected or ending.done())
        await publishers_line.listen()
        await ending
        done = await working
        async with publisher.subscribe("jobs", queue="workers") as successor:
            done += [(await successor.get(timeout=WAIT_S)).data for _ in range(20 - len(done))]
        assert done == [*range(20)]


@pytest.mark.slow
@async_test
async def test_node_without_its_broker_does_not_lead(broker):
    """Beyond `resume_s` it has hidden the other candidate, and sees only itself."""
    async with Line(broker.port) as line, AsyncExitStack() as stack:
        urls = f"{broker.kind}://127.0.0.1:{line.port}", broker.url
        cut, other = await stack.enter_async_context(brokered(*urls, config=Config(resume_s=0.1)))
        first = await stack.enter_async_context(Election(cut, "cron"))
        await until(lambda: first.is_leader, timeout=3 * WAIT_S)
        second = await stack.enter_async_context(Election(other, "cron"))
        await line.close()
        await until(lambda: second.is_leader and cut.peers()[0].state == "down", timeout=3 * WAIT_S)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(first.won(), 2.5)
        await line.listen()
        await linked(cut, other)
        await other.close()
        await until(lambda: first.is_leader, timeout=3 * WAIT_S)
