"""Pipes between real nodes that are damaged, unavailable, or read in a rare order."""

import asyncio
import os
import threading
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from crdtpubsub import ClosedError, Config
from crdtpubsub._api.for_integrations import join_and_wait
from crdtpubsub._api.for_integrations.access import runtime_of
from crdtpubsub._protocol.delivery.pipes import PipeCarrier
from crdtpubsub._util import system
from crdtpubsub._util.concurrency import conditions
from tests.contract.membership.helpers import started
from tests.support.coroutines import async_test
from tests.support.internals import core_of, reader_of
from tests.support.nodes import WAIT_S, Resources, in_a_child, local_nodes, until, until_piped
from tests.support.pipes import frozen, piped, put_to_sleep
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, needs_linux("pipes between nodes")]


def exchange_of(node):
    return runtime_of(node).addresses.pipes.exchange


def counted(node, name):
    return node.stats().counters[name]


@async_test
async def test_leave_waits_for_all_slices_of_an_earlier_frame(monkeypatch):
    async with local_nodes(2, config=Config(slice_births=30)) as (a, b):
        await until_piped(a)
        ann = a.client("ann")
        await ann.join("room", wait="all")
        engine = core_of(b).engine
        receive = engine.receive
        listed_at_later_slices = []

        def receive_and_look(frame, *arguments):
            if frame.part:
                listed_at_later_slices.append(b.count("room"))
            receive(frame, *arguments)
            engine.pipe_reader.merge_due(system.monotonic())  # as another writer's entry would

        with frozen(b):
            monkeypatch.setattr(engine, "receive", receive_and_look)
            fallbacks = counted(a, "pipe_fallbacks")
            await a.join_many([(f"{n:0150}", ann) for n in range(60)], wait=False)
            await until(lambda: counted(a, "pipe_fallbacks") > fallbacks)
            await until(lambda: not core_of(a).sender.has_unsent)
            writes = counted(a, "pipe_writes")
            await ann.leave("room")
            await until(lambda: counted(a, "pipe_writes") > writes)
        await until(lambda: not b.count("room"))
        await a.synced()
        assert set(listed_at_later_slices) == {1}


@pytest.mark.parametrize("wait", ["wait_for", "any change"])
@async_test
async def test_write_wakes_a_caller_that_waits_for_members(wait, monkeypatch):
    async with piped() as (a, b):
        await put_to_sleep(a, b, monkeypatch=monkeypatch)
        any_change = partial(
            conditions.wait_until, core_of(b).wakeups.bell, lambda: b.count("room")
        )
        waiting = await started(b.wait_for("room") if wait == "wait_for" else any_change())
        async with a.subscribe("room"), asyncio.timeout(WAIT_S):
            await waiting
        monkeypatch.undo()


@pytest.mark.parametrize("failing", ["unnamed_memory", "unnamed_fifo"])
@async_test
async def test_node_starts_without_a_pipe_if_shared_memory_is_full(failing, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    before = Resources()
    monkeypatch.setattr(system, failing, fail)
    async with local_nodes(2) as (a, b), a.subscribe("room"):
        await b.wait_for("room", timeout=WAIT_S)
    await until(before.nothing_new)


@async_test
async def test_closed_nodes_leave_no_descriptor_and_no_file():
    before = Resources()
    async with piped(3) as (a, b, _):
        directory = Path(a.endpoint.removeprefix("ipc://")).parent
        await b.close()
        await until(lambda: len(exchange_of(a).of_peers) == 1)
    await until(before.nothing_new)
    assert not directory.exists()


@pytest.mark.parametrize("junk", [b"x", b"\x02" * 64, b"\x01\x00\x01" + bytes(26) + b"\xc1"])
@async_test
async def test_malformed_entry_loses_nothing_and_is_reported(junk, caplog):
    gaps = []
    async with piped() as (a, b):
        with frozen(b):
            os.write(exchange_of(b).own.fd, junk)
            room = await a.subscribe("room", on_gap=lambda: gaps.append(1))
            await b.publish("room", "hello")
        assert (await room.get(timeout=WAIT_S)).data == "hello"
        assert gaps
        await b.wait_for("room", timeout=WAIT_S)
        await until(lambda: "pipe_revoked" in caplog.text)
        await until_piped(a)


@async_test
async def test_merge_that_keeps_failing_is_given_up(monkeypatch):
    async with piped() as (a, b):
        with frozen(b), monkeypatch.context() as patch:
            patch.setattr(PipeCarrier, "merge", lambda *_: 1 / 0)
            await join_and_wait(a.client(), "room")
            for _ in range(2):
                with pytest.raises(ZeroDivisionError):
                    b.count("room")
            assert counted(b, "pipe_revoked") == 1
        await b.wait_for("room", timeout=WAIT_S)


@async_test
async def test_forked_child_leaves_the_entries_to_its_parent():
    async with piped() as (a, b):
        with frozen(b):
            await join_and_wait(a.client(), "room")
            assert in_a_child([lambda: core_of(b).read(int)]) == ["None"]
            assert b.count("room") == 1


# ---------------------------------------------------------------- watches in event loops
# The loop of a watch reads its node's pipe, and no other caller depends on that loop.


async def waiting_for_item(watch, run=asyncio.ensure_future):
    """Skip the snapshot, and return a future of the next item once its reader waits."""
    await watch.get(timeout=WAIT_S)
    item = run(watch.get())
    await until(lambda: len(reader_of(watch).feed.bell) > 1)
    return item


async def joined_in(item):
    return [member.id for member in (await asyncio.wait_for(item, WAIT_S)).joined]


@asynccontextmanager
async def other_loop():
    """Yield a function that runs a coroutine in the event loop of another thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield lambda call: asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, loop))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@asynccontextmanager
async def stalled_loop(run):
    has_stalled = threading.Event()
    released = threading.Event()

    async def stall():
        has_stalled.set()
        released.wait()

    stalling = run(stall())
    try:
        await until(has_stalled.is_set)
        yield
    finally:
        released.set()
        await stalling


@async_test
async def test_stalled_loop_delays_no_other_loop():
    async with piped() as (a, b), other_loop() as first, other_loop() as second:
        late = await waiting_for_item(b.watch("room"), first)
        prompt = await waiting_for_item(b.watch("room"), second)
        with frozen(b):
            async with stalled_loop(first):
                await join_and_wait(a.client("ann"), "room")
                assert await joined_in(prompt) == ["ann"]
            assert await joined_in(late) == ["ann"]


@async_test
async def test_node_closes_beside_a_stalled_loop_which_then_frees_its_descriptor():
    async with other_loop() as run:
        before = Resources()
        async with piped() as (a, b):
            item = await waiting_for_item(b.watch("other"), run)
            async with stalled_loop(run):
                await join_and_wait(a.client(), "room")
                await b.close()
        with pytest.raises(ClosedError):
            await asyncio.wait_for(item, WAIT_S)
        await until(before.nothing_new)


@async_test
async def test_loop_polls_again_after_the_pause_of_a_busy_site(monkeypatch):
    async with piped() as (a, b):
        item = await waiting_for_item(b.watch("room"))
        with frozen(b):
            monkeypatch.setattr(
                runtime_of(b).addresses.pipes.poller, "remaining_pause_s", lambda _: 0.05
            )
            await join_and_wait(a.client("bob"), "other")
            await until(lambda: not core_of(b).lock.unread[0])
            await join_and_wait(a.client("ann"), "room")
            assert await joined_in(item) == ["ann"]
