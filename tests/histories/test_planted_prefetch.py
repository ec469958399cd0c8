"""A bug that no rule of the histories can see, because a lapsed credit allows more jobs."""

import pytest

from crdtpubsub import Node
from crdtpubsub._runtime.clients.prefetch_mailbox import PrefetchMailbox
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net


@pytest.mark.parametrize("has_bug", [False, True], ids=["control", "busy worker asks for more"])
@async_test
async def test_worker_gets_no_more_jobs_than_its_prefetch(has_bug, monkeypatch):
    if has_bug:
        monkeypatch.setattr(PrefetchMailbox, "jobs_wanted", lambda _: 100)
    async with Node() as node, node.subscribe("jobs", queue="workers", prefetch=1) as worker:
        for number in range(10):
            await node.publish("jobs", number, queue="workers")
        queued = []
        for _ in range(10):
            await worker.get(timeout=20)
            queued.append(worker.client.pending)
    assert (max(queued) > 1) == has_bug, queued
