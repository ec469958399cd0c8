"""What a node reports and delivers when it starts, publishes or ends without its broker."""

import asyncio
import logging
import os
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import Config, DrainError, Exit, Node, NotSeenError, Outcome
from crdtpubsub._api.for_integrations.starting import publish_and_flush
from crdtpubsub._protocol.engine.membership import absent_dials, discovery
from crdtpubsub._protocol.engine.membership import brokered as brokered_module
from crdtpubsub._protocol.waits import departure
from crdtpubsub._runtime.status import CLOSE_MAX_S
from crdtpubsub.coordination import request_all
from tests.support.brokers import brokered
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, joined, until
from tests.support.ports import free_port

pytestmark = pytest.mark.net

ENDS = pytest.mark.parametrize("end", ["flush", "drain"])


@asynccontextmanager
async def cut_off(broker, **options):
    """Yield a new node, and its line to the broker, which refuses connections until `listen`."""
    line = Line(broker.port)
    line.port = free_port()
    try:
        async with Node(broker=f"{broker.kind}://127.0.0.1:{line.port}", **options) as node:
            yield node, line
    finally:
        await line.close()


@asynccontextmanager
async def behind_a_line(broker, **options):
    """Yield a connected node, and its line to the broker."""
    async with (
        Line(broker.port) as line,
        Node(broker=f"{broker.kind}://127.0.0.1:{line.port}", **options) as node,
    ):
        yield node, line


@pytest.mark.slow
@ENDS
@async_test
async def test_wait_for_delivery_fails_until_the_broker_is_reached(broker, end):
    async with brokered(broker.url) as (reader,):
        client = await joined(reader, "reader", "room")
        async with cut_off(broker) as (script, line):
            await script.flush(timeout=0.1)  # nothing is owed yet
            for number in range(2):
                await script.publish("room", number)
            with pytest.raises(DrainError) as raised:
                await getattr(script, end)(timeout=0.3)
            ((name, count),) = raised.value.publications.values()
            assert (str(line.port) in name, count, client.pending) == (True, 2, 0)
            if end == "flush":
                await line.listen()
                await script.flush(timeout=3 * WAIT_S)
                assert [x.data for x in await client.get_many(timeout=0)] == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["close", "drain"])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_node_that_gave_up_its_log_causes_a_gap_even_if_it_ends_at_once(broker, end):
    """The reader starts after the script. It answers only once the script has begun to end."""
    async with cut_off(broker, config=Config(resume_s=0.1)) as (script, line):
        await until(lambda: not core_of(script).engine.cluster.doubts.keeps_log)
        async with brokered(broker.url) as (reader,):
            gaps = []
            room = await reader.subscribe("room", on_gap=lambda: gaps.append(1))
            await script.publish("room", "too late")
            with core_of(reader).lock:
                await line.listen()
                await until(lambda: script.connected)
                ending = asyncio.create_task(getattr(script, end)())
                await asyncio.wait([ending], timeout=0.2)  # a script that does not wait has ended
            await ending
            reading = asyncio.create_task(room.handle(list))
            await until(lambda: gaps)
            await room.close()
            await reading


@asynccontextmanager
async def alone(broker, **options):
    """Yield a new node that has found no other node on the broker."""
    async with Node(broker=broker.url, **options) as node:
        await until(lambda: core_of(node).engine.brokered.has_roll)
        yield node


@pytest.mark.slow
@pytest.mark.parametrize("end", ["flush", "drain", "close"])
@async_test
async def test_script_waits_for_the_only_worker_that_is_reconnecting(broker, end, monkeypatch):
    async with behind_a_line(broker) as (worker, line):
        jobs = await worker.subscribe("jobs", queue="workers")
        await until(lambda: core_of(worker).engine.brokered.has_roll)
        await line.close()
        await until(lambda: not worker.connected)
        monkeypatch.setattr(discovery, "ALONE_S", 5.0)  # a busy machine reconnects late
        async with alone(broker) as script:
            await script.publish("jobs", "mail")
            await asyncio.gather(getattr(script, end)(), line.listen())
        async with jobs:
            assert (await jobs.get(timeout=WAIT_S)).data == "mail"


@async_test
async def test_timeout_of_the_wait_on_an_empty_broker_is_no_error(broker, caplog, monkeypatch):
    monkeypatch.setattr(discovery, "ALONE_S", 3600)
    async with alone(broker) as script:
        await script.publish("jobs", "mail")
        await script.flush(timeout=0.01)
        await script.drain(timeout=0.01)
    assert "closed" not in caplog.text


@async_test
async def test_wait_on_an_empty_broker_ends_with_the_replay_log(broker, monkeypatch):
    monkeypatch.setattr(discovery, "ALONE_S", 3600)
    async with alone(broker, config=Config(resume_s=0.5)) as script:
        await script.publish("jobs", "mail")
        await asyncio.wait_for(script.flush(timeout=3600), WAIT_S)


@async_test
async def test_only_node_does_not_wait_if_it_gets_its_own_messages(broker, monkeypatch):
    monkeypatch.setattr(discovery, "ALONE_S", 3600)
    async with alone(broker) as node:
        await joined(node, "ann", "room")
        await node.publish("room", "hello")
        await asyncio.wait_for(node.flush(timeout=3600), WAIT_S)


@async_test
async def test_rq_job_does_not_wait_on_an_empty_broker(broker, monkeypatch):
    monkeypatch.setattr(discovery, "ALONE_S", 3600)
    monkeypatch.setattr(os, "_exit", os._exit)  # the node of a job replaces it
    monkeypatch.setenv("RQ_JOB_ID", "1")
    async with alone(broker) as node:
        await node.publish("room", "hello")
        await asyncio.wait_for(node.flush(timeout=3600), WAIT_S)


@async_test
async def test_emit_of_a_script_is_kept_on_an_empty_broker(broker, monkeypatch):
    monkeypatch.setattr(discovery, "ALONE_S", 3600)
    async with alone(broker) as node:
        await publish_and_flush(node, "room", "hello", 0.01)
        assert core_of(node).sender.replay.publications == 1
        await node.drain(timeout=0.01)


@pytest.mark.slow
@async_test
async def test_new_node_confirms_no_join_until_the_broker_is_reached(broker):
    async with brokered(broker.url) as (peer,), cut_off(broker) as (new, line):
        with pytest.raises(NotSeenError, match=str(line.port)):
            await new.client("ann").join("room", wait="all", timeout=0.3)
        syncing = asyncio.create_task(new.synced(timeout=3 * WAIT_S))
        await line.listen()
        await syncing
        assert [member.id for member in peer.members("room")] == ["ann"]


@ENDS
@async_test
async def test_wait_for_delivery_includes_a_message_whose_confirmation_timed_out(broker, end):
    async with brokered(broker.url, broker.url) as (node, reader):
        client = await joined(reader, "reader", "room")
        broker.kill()
        await until(lambda: not node.connected)
        receipt = await node.publish("room", "paid", confirm=0.1)
        assert receipt.owners == {reader.id: Outcome.UNKNOWN}
        with pytest.raises(DrainError) as raised:
            await getattr(node, end)(timeout=0.3)
        assert raised.value.publications == {reader.id: (reader.name, 1)}
        if end == "flush":
            broker.start()
            await node.flush(timeout=3 * WAIT_S)
            assert [x.data for x in await client.get_many(timeout=0)] == ["paid"]
            await node.drain(timeout=WAIT_S)


@async_test
async def test_drain_keeps_its_timeout_if_only_its_leaves_are_unsent(broker):
    async with brokered(broker.url, broker.url, config=PATIENT) as (node, _):
        await joined(node, "worker", "jobs")
        broker.kill()
        await until(lambda: not node.connected)
        async with asyncio.timeout(CLOSE_MAX_S - 1):
            await node.drain(timeout=0.3)


@pytest.mark.slow
@async_test
async def test_jobs_expire_during_an_outage(broker):
    async with (
        brokered(broker.url, broker.url) as (node, worker),
        worker.subscribe("jobs", queue="workers") as jobs,
    ):
        await node.wait_for("jobs", timeout=WAIT_S)
        for _ in range(2):  # a probe may be the first frame of an outage, instead of a job
            await node.flush()
            broker.kill()
            await until(lambda: not node.connected)
            for job in range(3):
                await node.publish("jobs", job, max_age_s=0.1)
            await node.publish("jobs", "durable", max_age_s=600)
            await asyncio.sleep(0.3)
            broker.start()
            job = await jobs.get(timeout=3 * WAIT_S)
            assert (job.data, job.age_s >= 0.25) == ("durable", True)


@async_test
async def test_node_that_started_without_its_broker_loses_nothing_after_its_last_gap(broker):
    sent, gaps, received = [], [], []

    async def publish():
        while not (gaps and len(received) > 20):
            sent.append(len(sent))
            await publisher.publish("room", sent[-1])
            await asyncio.sleep(0.001)
        await publisher.publish("room", "end")

    async with (
        brokered(broker.url, broker.url) as (publisher, _),
        cut_off(broker) as (node, line),
        node.subscribe("room", on_gap=lambda: gaps.append(len(sent))) as room,
        asyncio.timeout(3 * WAIT_S),
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(publish())
        await line.listen()
        while (data := (await room.get()).data) != "end":
            received.append(data)
    assert received == sent[received[0] :]
    assert received[0] <= gaps[-1]


@pytest.mark.slow
@pytest.mark.parametrize("call", ["drain", "request", "request_all", "del_channel"])
@async_test
async def test_node_that_starts_in_an_outage_waits_for_those_that_reconnect_later(
    broker, call, monkeypatch
):
    async def act():
        match call:
            case "drain":
                await script.publish("room", "ping")
                await script.drain(timeout=WAIT_S)
            case "request":
                await script.request("room", "ping", timeout=WAIT_S)
            case "request_all":
                assert len(await request_all(script, "room", "ping", timeout=2 * WAIT_S)) == 1
            case "del_channel":
                await until(lambda: script.connected)
                assert await script.del_channel("room") == 1

    async with behind_a_line(broker) as (reader, readers_line):
        client = await joined(reader, "reader", "room")
        await readers_line.close()
        monkeypatch.setattr(discovery, "BROKER_RECONNECT_S", 4.0)  # for a busy machine
        async with cut_off(broker) as (script, line), asyncio.TaskGroup() as tasks:
            await until(lambda: core_of(script).engine.cluster.doubts.unreached_broker)
            tasks.create_task(act())
            await line.listen()
            await until(lambda: core_of(script).engine.brokered.has_roll)
            await readers_line.listen()
            async with asyncio.timeout(WAIT_S):
                item = await client.get()
            if call == "del_channel":
                assert isinstance(item, Exit)
            else:
                assert item.data == "ping"
                if call != "drain":
                    await item.reply("pong")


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


@async_test
async def test_sharded_worker_that_drains_in_an_outage_loses_no_first_job(broker):
    async def work():
        return [job.data async for job in jobs]

    async with (
        brokered(broker.url, config=Config(publish_wait_max_s=0.01)) as (publisher,),
        behind_a_line(broker) as (worker, line),
    ):
        here, there = (node.scope("site", sharded=True) for node in (publisher, worker))
        jobs = await there.subscribe("jobs", queue="workers")
        await worker.met(1, timeout=WAIT_S)
        for node in (publisher, worker):
            await node.converged(timeout=WAIT_S)
        await line.close()
        await until(lambda: not worker.connected)
        for number in range(5):
            await here.publish("jobs", number)
        working = asyncio.create_task(work())
        ending = asyncio.create_task(worker.drain(timeout=3 * WAIT_S))
        await until(lambda: worker.draining)
        await line.listen()
        await ending
        done = await working
        async with here.subscribe("jobs", queue="workers") as successor:
            done += [(await successor.get(timeout=WAIT_S)).data for _ in range(5 - len(done))]
        assert done == [*range(5)]


@pytest.mark.slow
@async_test
async def test_publisher_that_reconnects_after_the_drain_keeps_its_jobs(broker):
    """It has missed the goodbye, so the job stays lent to the silent worker for `resume_s`."""
    async with (
        behind_a_line(broker, config=Config(resume_s=2)) as (publisher, publishers_line),
        behind_a_line(broker) as (worker, workers_line),
        worker.subscribe("jobs", queue="workers"),
    ):
        await publisher.wait_for("jobs", timeout=WAIT_S)
        await asyncio.gather(publishers_line.close(), workers_line.close())
        await until(lambda: not (publisher.connected or worker.connected))
        await publisher.publish("jobs", "late")
        await workers_line.listen()
        await worker.drain(timeout=WAIT_S)
        await publishers_line.listen()
        await until(lambda: not publisher.count("jobs"))
        async with publisher.subscribe("jobs", queue="workers") as successor:
            assert (await successor.get(timeout=WAIT_S)).data == "late"


@pytest.mark.slow
@async_test
async def test_request_is_answered_although_its_worker_was_absent_at_the_broker(broker):
    async with (
        Node(broker=broker.url, config=PATIENT) as caller,
        behind_a_line(broker) as (worker, line),
        worker.subscribe("pay", queue="workers") as jobs,
    ):
        call = asyncio.create_task(caller.request("pay", None, timeout=3 * WAIT_S))
        job = await jobs.get(timeout=WAIT_S)
        await line.close()
        await until(lambda: core_of(caller).engine.cluster.peers[worker.id].off_broker)
        assert ([peer.state for peer in caller.peers()], caller.count("pay")) == (["suspect"], 1)
        await job.reply("paid")
        await line.listen()
        assert (await call).data == "paid"


@pytest.mark.slow
@async_test
async def test_first_job_of_a_new_node_reaches_a_worker_that_was_absent_at_the_broker(broker):
    async with (
        Node(broker=broker.url, config=PATIENT, wait_for_peers=False) as peer,
        behind_a_line(broker) as (worker, line),
        worker.subscribe("mail", queue="workers") as jobs,
    ):
        await peer.wait_for("mail", timeout=WAIT_S)
        await line.close()
        await until(lambda: core_of(peer).engine.cluster.peers[worker.id].off_broker)
        async with Node(broker=broker.url, config=PATIENT, wait_for_peers=False) as script:
            await script.publish("mail", "welcome")
            await until(lambda: absent_dials.absent(core_of(script).engine.cluster))
            await line.listen()
            await script.flush(timeout=WAIT_S)
        assert (await jobs.get(timeout=WAIT_S)).data == "welcome"


@pytest.mark.slow
@async_test
async def test_debug_log_follows_an_outage(broker, caplog):
    caplog.set_level(logging.DEBUG, "crdtpubsub")
    async with brokered(broker.url) as (publisher,), behind_a_line(broker) as (reader, line):
        client = await joined(reader, "reader", "room")
        await publisher.wait_for("room", timeout=WAIT_S)
        caplog.clear()
        await line.close()
        await until(lambda: not publisher.count("room"))
        await publisher.publish("room", "s3cret")
        await line.listen()
        assert (await client.get(timeout=3 * WAIT_S)).data == "s3cret"
        await until(lambda: f"resuming with 1 held message(s) for {reader.name}" in caplog.text)
        assert f"n0: holding messages for {reader.name}" in caplog.text
        assert f"{reader.name}: gap (broker): all clients may have missed" in caplog.text
    assert "s3cret" not in caplog.text
