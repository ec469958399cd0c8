"""Several `Streams` blocks on one node, hand-overs, and the choice of keepers."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, closing
from itertools import cycle

import pytest

from crdtpubsub import ClosedError, SyncNode
from crdtpubsub.names import STREAMS_SCOPE
from crdtpubsub.streams import StreamError, SyncStreams, copies, handover, service
from crdtpubsub.streams.copies import Copies, Due
from crdtpubsub.streams.directory import live_channel
from crdtpubsub.streams.store import StreamLog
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
async def test_end_of_a_block_affects_no_other_block():
    async with cluster(1) as (server,), server.writer("stays") as stays:
        async with Inspected(server.node) as other:
            await other.writer("fails").__aenter__()
            waiting = asyncio.create_task(outcome(other.read("stays", timeout=None)))
            with pytest.raises(StreamError, match="has a writer"):
                await write(other, "stays", [])
        with pytest.raises(ClosedError):
            await waiting
        await stays.append(1)
        assert await outcome(server.read("fails")) == ([], "failed")
        assert server.scope.count("keepers") == 1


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


@pytest.mark.slow
@async_test
async def test_hand_over_goes_on_while_it_progresses_and_sends_whole_streams(monkeypatch):
    accept, completed = Copies.accept, []

    async def slowly(self, row, *more):
        await asyncio.sleep(0.3 * bool(row[10]))
        completed.extend(row[:1] * bool(row[10]))
        return await accept(self, row, *more)

    monkeypatch.setattr(Copies, "accept", slowly)
    async with cluster(1) as (old,):
        for name in "abcdef":
            await write(old, name, [bytes(200_000)] * 4)
        monkeypatch.setattr(handover, "PATIENCE_S", 6.0)  # the whole takes 7.2 s
        monkeypatch.setattr(copies, "ANSWER_S", WAIT_S)
        async with cluster(1) as (new,):
            await meet(old, 2)
            await old.node.drain(timeout=WAIT_S)
            assert held(new) == dict.fromkeys("abcdef", 5)
    assert completed == sorted(completed)


def test_keeper_gets_open_streams_in_turn_and_then_the_sole_copies():
    logs = {
        name: StreamLog(name, "", None, 1, None) for name in ("copied", "x", "y", "open", "live")
    }
    logs["copied"].has_copy = logs["open"].has_writer = logs["live"].has_writer = True
    due, order = Due(), []
    for log in logs.values():
        due.add(log, is_begun=False)
    while log := due.first():
        due.remove(log)
        if log.channel not in order:  # each has two pages
            due.add(log, is_begun=True)
        order.append(log.channel)
    assert order == ["open", "live", "open", "live", "x", "x", "y", "y", "copied", "copied"]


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
async def test_draining_job_keeps_its_name_and_can_open_a_block():
    async with cluster(2) as (a, b), a.node.subscribe("jobs") as jobs:
        await a.node.publish("jobs", None)
        async for _ in jobs:
            async with a.writer("s"):
                await a.node.drain(timeout=WAIT_S, wait=False)
                await until(lambda: b.scope.count("keepers") == 1)
                with pytest.raises(StreamError, match="has a writer"):
                    await write(b, "s", [])
            await task(a.node, "later", [1])
        assert await outcome(b.read("later")) == ([1], "finished")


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
