"""A job that reaches a closing node is reported to its publisher."""

import asyncio
import threading

import pytest

from crdtpubsub.engine.replication.replication import Replication
from crdtpubsub.runtime.io.thread import IOThread
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = [pytest.mark.net, pytest.mark.tcp("the publisher must miss a leave")]


@pytest.mark.parametrize("drains", [True, False])
@pytest.mark.parametrize("key", [None, "ann"])
@async_test
async def test_job_for_a_closed_worker_is_not_acknowledged(drains, key, monkeypatch):
    clients_closed = threading.Event()

    def wait_for_the_job(thread):
        clients_closed.set()
        while not thread.core.engine.counters["publications_received"]:
            thread.turn()

    async with nodes(2) as (publisher, worker), worker.subscribe("jobs", queue="workers"):
        await publisher.wait_for("jobs", timeout=WAIT_S)
        await publisher.met(1, timeout=WAIT_S)
        with monkeypatch.context() as patch:
            patch.setattr(Replication, "gossip_in", lambda *_, **__: None)  # the leave is late
            patch.setattr(IOThread, "_stop_and_await_leader_jobs", wait_for_the_job)
            ending = asyncio.ensure_future(worker.drain(timeout=0) if drains else worker.close())
            await until(clients_closed.is_set)
            await publisher.publish("jobs", "late", key=key)
            await ending
        await until(lambda: publisher.stats().counters["publications_unacknowledged"] == 1)
        assert publisher.stats().counters["publications_acknowledged"] == 0
