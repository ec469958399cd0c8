"""Several `Streams` blocks on one node, hand-overs, and the choice of keepers."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, closing
from itertools import cycle

import pytest

from crdtpubsub import ClosedError, SyncNode
from crdtpubsub.names import STREAMS_SCOPE
from crdtpubsub.streams import SyncStreams, service
from crdtpubsub.streams.copies import Copies
from crdtpubsub.streams.directory import live_channel
from tests.streams.helpers import (
    WAIT_S,
    Inspected,
    cluster,
    held,
    meet,
    new_node,
    outcome,
    task,
    until,
    write,
)
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net


@async_test
async def test_streams_of_ended_blocks_survive_the_restart_of_all_keepers():
    async with new_node() as worker:
        async with cluster(2):
            tasks = [await task(worker, f"s{n}", [n], keepers=2) for n in range(3)]
        assert len({x.service for x in tasks}) == 1
        with pytest.raises(ClosedError):
            tasks[0].read("s0")
        async with cluster(1) as (web,):
            await until(lambda: held(web) == {"s0": 2, "s1": 2, "s2": 2})
            await worker.close()
            assert await outcome(web.read("s1")) == ([1], "finished")


def test_concurrent_blocks_share_one_service():
    def run(number):
        barrier.wait()
        with SyncStreams(node, keep_copies=False) as streams, streams.writer(f"s{number}"):
            pass

    with new_node(SyncNode) as node, ThreadPoolExecutor(8) as pool:
        barrier = threading.Barrier(8)
        list(pool.map(run, range(8)))
        assert node.scope(STREAMS_SCOPE).stats().clients == 1 + 8  # the service, and the listings


@async_test
async def test_last_keeper_block_hands_over_what_other_blocks_have_left():
    names, entries = [f"s{number}" for number in range(20)], [bytes(200_000)] * 2
    async with new_node() as node, AsyncExitStack() as first, AsyncExitStack() as second:
        for stack in (first, second):
            server = await stack.enter_async_context(Inspected(node))
        async with cluster(1, keep_copies=False) as (job,):
            await meet(job, 1)
            for name in names[:10]:
                await write(job, name, entries)
        for name in names[10:]:
            await task(node, name, entries)
        await first.aclose()
        async with cluster(1) as (successor,):
            await meet(server, 2)
            await second.aclose()
            assert held(successor) == dict.fromkeys(names, 3)
            assert sorted(held(server)) == sorted(names[10:])


@async_test
async def test_node_that_closes_with_a_sole_leftover_warns(caplog, monkeypatch):
    review, reviewed = Copies.review, set()

    async def record(self, *logs):
        await review(self, *logs)
        reviewed.add(self.had_other_keepers)

    monkeypatch.setattr(Copies, "review", record)
    async with new_node() as worker:
        async with cluster(1):
            ended = await task(worker, "s", [1], keepers=1)
            await until(lambda: True in reviewed)  # a node that never saw a keeper does not warn
        await until(lambda: not ended.log("s").has_copy)
    await until(lambda: "1 stream(s), such as 'stream:s', end with this node" in caplog.text)


@async_test
async def test_copies_are_on_different_hosts(monkeypatch):
    hosts = cycle("aaab")
    monkeypatch.setattr(service, "host_of", lambda _: next(hosts))
    async with cluster(4) as keepers, cluster(1, keep_copies=False) as (job,):
        await meet(job, 4)
        for number in range(20):
            await write(job, f"s{number}", [number])
        await until(lambda: [sum(len(held(x)) for x in keepers), len(held(keepers[3]))] == [40, 20])


@async_test
async def test_closed_reader_never_looks_finished():
    async with cluster(2) as (a, b), a.writer("s") as writer:
        await writer.append(1)
        async with aclosing(b.read("s")) as entries:
            await anext(entries)
            waiting = asyncio.create_task(anext(entries))
            await a.scope.wait_for(live_channel(a.log("s").epoch), timeout=WAIT_S)
        for step in (waiting, anext(entries)):
            with pytest.raises(ClosedError):
                await step
        await until(lambda: b.scope.stats().clients == 2)


def test_blocking_reader_can_be_closed():
    with new_node(SyncNode) as node, SyncStreams(node) as streams:
        with closing(streams.read("s")) as entries:
            pass
        with pytest.raises(ClosedError):
            next(entries)
