"""An interrupt at each point, or a fork, while a pipe is written or merged."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from itertools import count

import pytest

from crdtpubsub import Snapshot
from crdtpubsub._api.for_integrations import join_and_wait
from crdtpubsub._api.for_integrations.access import runtime_of
from crdtpubsub._crdt.delta import USUAL
from crdtpubsub._protocol.engine.replication import silent_peers
from tests.contract.membership.helpers import begun, started
from tests.contract.watching import ids, read
from tests.robustness.interrupting import SPARED, check
from tests.support.coroutines import async_test
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, in_a_child, until_piped
from tests.support.pipes import frozen, piped
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, needs_linux("pipes between nodes")]


@pytest.mark.slow
@async_test
async def test_interrupt_anywhere_in_the_merge_loses_no_join():
    async with piped() as (a, b):
        for at in count():
            await until_piped(a)
            with frozen(b):
                assert len(b.members("room")) == at
                await join_and_wait(a.client(), "room")
                was_reached = interrupted(at, lambda: b.count("room"), spared=SPARED)
                assert b.count("room") == at + 1
                check(b)
            if not was_reached:
                break
        assert at > 20
        assert not b.stats().counters["pipe_revoked"]


@pytest.mark.slow
@async_test
async def test_interrupt_anywhere_in_the_write_leaves_later_subscribers_right(monkeypatch):
    monkeypatch.setattr(silent_peers, "SILENT_S", WAIT_S)
    async with piped() as (a, b):
        for at in count():
            await until_piped(a)
            client = a.client()
            subscribe = runtime_of(a).memberships.subscribe

            def act(client=client, subscribe=subscribe):
                subscribe(client._mailbox, [("room", None, USUAL)], "", listed=True)

            was_reached = interrupted(at, act, spared=SPARED)
            await join_and_wait(a.client(), "room")
            assert b.count("room") == a.count("room")
            if not was_reached:
                break
        assert at > 20


@asynccontextmanager
async def join_for_a_waiting_loop(writer, reader, channel):
    """Write a join, and yield the callback that the loop will run. Its watch must get the join."""
    watch = await begun(reader.watch(channel))
    item = await started(read(watch))
    pollers = runtime_of(reader).addresses.pipes.loop_pollers._by_loop_id.values()
    (poller,) = [each for each in pollers if not each.is_stopped]
    with frozen(reader):
        with ThreadPoolExecutor(1) as pool:  # so this thread's event loop does not run
            pool.submit(asyncio.run, join_and_wait(writer.client(channel), channel)).result(WAIT_S)
        yield poller._on_readable, item
    news = await item
    assert ids(news.members if isinstance(news, Snapshot) else news.joined) == [channel]


@pytest.mark.slow
@async_test
async def test_interrupt_anywhere_in_the_merge_of_a_loop_still_wakes_the_watch():
    async with piped() as (a, b):
        for at in count():
            await until_piped(a)
            async with join_for_a_waiting_loop(a, b, f"room{at}") as (merge, _):
                was_reached = interrupted(at, merge, spared=SPARED)
            if not was_reached:
                break
        assert at > 20


@async_test
async def test_loop_of_a_forked_child_takes_neither_the_entries_nor_the_poll_of_its_parent():
    async with piped() as (a, b), join_for_a_waiting_loop(a, b, "room") as (merge, item):
        assert in_a_child([merge]) == ["None"]
        await item
