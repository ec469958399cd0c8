"""Jobs and direct messages that arrive when their client, or its node, has closed."""

import asyncio
from contextlib import ExitStack, contextmanager

import pytest

from crdtpubsub import Lost
from crdtpubsub._protocol.engine.replication.replication import Replication
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, joined, nodes, until
from tests.support.staged_nodes import delay_close_until_a_job_arrives, set_close_limit

pytestmark = [pytest.mark.net, pytest.mark.tcp("the publisher must miss a leave")]


@contextmanager
def leaves_delayed():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Replication, "gossip_in", lambda *_, **__: None)
        yield


async def next_loss(events):
    async with asyncio.timeout(WAIT_S):
        async for event in events:
            if isinstance(event, Lost):
                return event
    raise AssertionError("the node has closed")


async def data_of(subscription, count):
    return [(await subscription.get(timeout=WAIT_S)).data for _ in range(count)]


@pytest.mark.parametrize("drains", [True, False])
@pytest.mark.parametrize("key", [None, "ann"])
@async_test
async def test_job_for_a_closing_node_goes_to_the_next_worker(drains, key, caplog, monkeypatch):
    closing = delay_close_until_a_job_arrives(monkeypatch)
    async with nodes(2) as (publisher, worker), worker.subscribe("jobs", queue="workers"):
        await publisher.met(1, timeout=WAIT_S)
        with leaves_delayed():
            ending = asyncio.ensure_future(worker.drain(timeout=0) if drains else worker.close())
            await until(lambda: closing)
            await publisher.publish("jobs", "late", key=key)
            await ending
        async with publisher.subscribe("jobs", queue="workers") as jobs:
            assert await data_of(jobs, 1) == ["late"]
    assert caplog.messages == []


@async_test
async def test_two_closing_nodes_with_messages_for_each_other_do_not_wait(caplog):
    async with nodes(2, config=PATIENT) as (one, two):
        clients = [await joined(one, "a", "one"), await joined(two, "b", "two")]
        for node in (one, two):
            set_close_limit(node, 10 * WAIT_S)
        with io_thread_busy(one), io_thread_busy(two):
            await one.publish("two", "job", key="k")
            await two.publish("one", "job", key="k")
            closes = [asyncio.ensure_future(node.close()) for node in (one, two)]
            await until(lambda: core_of(one).status.closing and core_of(two).status.closing)
        await asyncio.wait_for(asyncio.gather(*closes), WAIT_S)
    assert [client.pending for client in clients] == [0, 0]
    assert sorted(
        text.partition(": ")[2].partition(" are lost")[0] for text in caplog.messages
    ) == [
        "1 message(s) for channel 'one'",
        "1 message(s) for channel 'two'",
    ]


@async_test
async def test_close_waits_for_a_job_that_a_leaving_worker_refuses(caplog):
    async with nodes(4, config=PATIENT) as (publisher, leaver, stayer, _bystander):
        leaving = await leaver.subscribe("jobs", queue="workers")
        staying = await stayer.subscribe("jobs", queue="workers")
        with io_thread_busy(leaver):
            for number in range(2):
                await publisher.publish("jobs", number)
            first = await data_of(staying, 1)
            closing = asyncio.ensure_future(publisher.close())
            await until(lambda: core_of(publisher).dispatcher.jobs.post.is_closing)
            await leaving.close()
        await closing
        assert sorted(first + await data_of(staying, 1)) == [0, 1]
        await staying.close()
    assert caplog.messages == []


@async_test
async def test_closing_scope_waits_for_a_job_that_moves(caplog):
    async with nodes(3) as (publisher, leaver, stayer):
        scope = publisher.scope("work")
        leaving = await leaver.scope("work").subscribe("jobs", queue="workers")
        staying = await stayer.scope("work").subscribe("jobs", queue="workers")
        await scope.wait_for("jobs", 2, timeout=WAIT_S)
        await publisher.met(2, timeout=WAIT_S)
        with io_thread_busy(leaver):
            for number in range(2):
                await scope.publish("jobs", number)
            await leaving.close()
            closing = asyncio.ensure_future(scope.close())
            first = await data_of(staying, 1)
        await closing
        assert sorted(first + await data_of(staying, 1)) == [0, 1]
        await staying.close()
    assert caplog.messages == []


@async_test
async def test_closing_worker_logs_the_returns_that_a_frozen_publisher_has_not_confirmed(caplog):
    async with nodes(2, config=PATIENT) as (publisher, worker):
        ann = worker.client("ann")
        await ann.close()
        frozen = ExitStack()
        with io_thread_busy(worker):
            await publisher.send(ann.address, "late")
            await until(lambda: core_of(publisher).sender.outbound.publications)
            frozen.enter_context(io_thread_busy(publisher))
        with frozen:
            await until(lambda: core_of(worker).engine.returns.by_publisher)
            await worker.close()
            (warning,) = caplog.messages
    assert "n1: dropped 1 message(s) for client 'ann'" in warning


@async_test
async def test_jobs_behind_an_early_goodbye_move_without_a_warning(caplog):
    async with nodes(4, config=PATIENT) as (publisher, leaver, stayer, slow):
        leaving = await leaver.subscribe("jobs", queue="workers")
        staying = await stayer.subscribe("jobs", queue="workers")
        async with slow.subscribe("results"):
            with io_thread_busy(slow):
                await leaver.publish("results", "keeps its node from ending")
                with io_thread_busy(publisher):
                    for number in range(2):
                        await publisher.publish("jobs", number)
                    closing = asyncio.ensure_future(leaver.close())
                    engine = core_of(leaver).engine
                    await until(lambda: engine.link_of(publisher.id) is None)
                assert sorted(await data_of(staying, 2)) == [0, 1]
            await closing
        assert leaving.client.pending == 0
        await staying.close()
    assert caplog.messages == []


@async_test
async def test_flush_waits_until_a_refused_job_has_a_backup():
    async with nodes(2) as (publisher, worker):
        jobs = await worker.subscribe("jobs", queue="workers")
        with io_thread_busy(worker):
            await publisher.publish("jobs", "late")
            await jobs.close()
            flush = asyncio.ensure_future(publisher.flush(timeout=WAIT_S))
            await until(lambda: core_of(publisher).sender.outbound.backlogs)
        await flush
        (backup,) = core_of(worker).dispatcher.jobs.keeper.by_owner[publisher.id].values()
        assert backup.queue.channel == "jobs"


@async_test
async def test_flush_ends_only_after_the_warning_of_a_send_to_a_closed_client(caplog):
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.close()
        for number in range(3):
            await here.send(ann.address, number)
        await here.flush()
        (warning,) = caplog.messages
        assert f"3 message(s) for client 'ann' on node {there.id[:8]} are lost" in warning
        assert here.stats().counters["publications_returned"] == 3


@pytest.mark.parametrize("kind", ["address", "member"])
@pytest.mark.parametrize("closed", ["own client", "node"])
@async_test
async def test_send_to_a_receiver_that_is_known_to_be_closed_is_reported(closed, kind, caplog):
    async with nodes(2) as (here, there):
        owner = there if closed == "node" else here
        events = here.events()
        ann = owner.client("ann")
        await ann.join("room", wait="all")
        (to,) = here.members("room") if kind == "member" else [ann.address]
        await (there if closed == "node" else ann).close()
        await until(lambda: closed != "node" or not here.peers())
        for number in range(3):
            assert not (await here.send(to, number)).members
        assert not (await here.send(to, "only in the receipt", confirm=WAIT_S)).members
        await here.flush()
        await here.drain()
    (warning,) = caplog.messages
    who = "channel 'room'" if kind == "member" else f"client 'ann' on node {owner.id[:8]}"
    assert f"3 message(s) for {who} are lost" in warning
    losses = [event async for event in events if isinstance(event, Lost)]
    assert {(loss.node, loss.reason) for loss in losses} == {(owner.id, "returned")}
    assert sum([loss.publications for loss in losses]) == 3


@pytest.mark.parametrize("count", [1, 5])
@async_test
async def test_message_for_a_key_owner_without_a_queue_is_reported(count):
    async with nodes(2) as (publisher, there):
        events = publisher.events()
        await there.client("tab", max_pending=0).join("room", wait="all")
        with io_thread_busy(publisher):  # so that they travel as one batch
            for number in range(count):
                await publisher.publish("room", number, key="k")
        assert await next_loss(events) == Lost(there.id, count, "returned")


@async_test
async def test_jobs_cause_no_overflow_that_closes_their_client():
    async with nodes(2) as (publisher, worker):
        jobs = await worker.subscribe("jobs", queue="workers", max_pending=2, overflow="close")
        with io_thread_busy(publisher):
            for number in range(8):
                await publisher.publish("jobs", number, key="k")
        await until(lambda: publisher.stats().counters["jobs_waiting"] == 6)
        assert await data_of(jobs, 8) == [*range(8)]
        assert jobs.client.dropped == 0


@async_test
async def test_messages_behind_an_overflow_that_closes_their_client_are_returned():
    async with nodes(2) as (publisher, worker):
        events = publisher.events()
        jobs = await worker.subscribe("jobs", max_pending=2, overflow="close")
        with io_thread_busy(publisher):
            for number in range(8):
                await publisher.publish("jobs", number, key="k")
        assert await next_loss(events) == Lost(worker.id, 5, "returned")
        assert await data_of(jobs, 2) == [0, 1]
        assert jobs.client.dropped == 1


@pytest.mark.parametrize("key", [None, "k"])
@async_test
async def test_message_for_one_client_that_is_lost_with_its_node_is_logged(
    key, caplog, monkeypatch
):
    async with nodes(2) as (publisher, worker):
        events = publisher.events()
        ann = await joined(worker, "ann", "jobs")
        # The goodbye overtakes the last acknowledgement.
        monkeypatch.setattr(core_of(worker).engine.cluster.inbound, "ack", lambda _: None)
        if key is None:
            await publisher.send(ann.address, "unacknowledged")
        else:
            await publisher.publish("jobs", "unacknowledged", key=key)
        await data_of(ann, 1)
        await worker.close()
        assert await next_loss(events) == Lost(worker.id, 1, "unknown")
    (warning,) = caplog.messages
    assert "1 direct message(s) for" in warning
