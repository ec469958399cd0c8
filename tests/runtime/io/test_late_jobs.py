"""Jobs and direct messages that arrive when their client, or its node, has closed."""

import asyncio
from contextlib import ExitStack, contextmanager

import pytest

from crdtpubsub import Lost
from crdtpubsub._protocol.engine.replication.replication import Replication
from tests.contract.messages.helpers import read
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, nodes, until
from tests.support.staged_nodes import delay_close_until_a_job_arrives

pytestmark = [pytest.mark.net, pytest.mark.tcp("the publisher must miss a leave")]


@contextmanager
def leaves_delayed():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Replication, "gossip_in", lambda *_, **__: None)
        yield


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
            assert await read(jobs, 1) == ["late"]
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
            first = await read(staying, 1)
        await closing
        assert sorted(first + await read(staying, 1)) == [0, 1]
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
                assert {(await staying.get(timeout=WAIT_S)).data for _ in range(2)} == {0, 1}
            await closing
        assert leaving.client.pending == 0
        await staying.close()
    assert caplog.messages == []
