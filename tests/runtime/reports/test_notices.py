"""Tallies and feeds of notices, and the reports behind them."""

import asyncio
import gc
from collections.abc import AsyncIterator
from typing import Final, get_args

import pytest

from crdtpubsub import (
    Change,
    Claimed,
    Config,
    Gap,
    Lost,
    Missed,
    Node,
    NodeId,
    Notice,
    Outcome,
    PeerLeft,
    PeerUp,
    Refused,
    SlowConsumer,
)
from crdtpubsub._protocol.delivery.buffers.entry import stand_in
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._runtime.reports.notices import FEED_MAX, NoticeBoard, Tallies
from crdtpubsub._util.system import monotonic
from tests.contract.helpers import next_notice
from tests.support.coroutines import async_test
from tests.support.internals import cluster_of, core_of, feed_of, runtime_of
from tests.support.nodes import WAIT_S, nodes, until

UNKNOWN_NODE: Final = NodeId("0" * 32)


@async_test
async def test_task_without_a_reference_keeps_receiving_events() -> None:
    """An event loop holds its tasks weakly, so the node must hold those that wait."""
    reported: list[object] = []

    async def listen(items: AsyncIterator[object]) -> None:
        async for item in items:
            reported.append(item)  # noqa: PERF401  (each as it comes)

    async with Node(name="here") as here:
        for items in (here.events(), here.watch("room")):
            asyncio.create_task(listen(items))  # noqa: RUF006  (that is what it is about)
        del items
        await until(lambda: reported)  # the snapshot
        await asyncio.sleep(0)
        gc.collect()
        async with Node(name="there", seeds=[here.endpoint]) as there:
            await there.client("ann").join("room")
            await until(lambda: {PeerUp, Change} <= set(map(type, reported)))
        await until(lambda: PeerLeft in map(type, reported))
    await until(lambda: not runtime_of(here).waited_for)


@async_test
async def test_reader_in_a_closed_loop_is_forgotten_at_the_next_event() -> None:
    async with Node(name="here") as here:
        loop = asyncio.new_event_loop()

        def listen_once() -> None:
            task = loop.create_task(next_notice(here.events()))
            loop.run_until_complete(until(lambda: bool(runtime_of(here).waited_for)))
            loop.close()
            task._log_destroy_pending = False  # type: ignore[attr-defined]

        await asyncio.to_thread(listen_once)
        assert runtime_of(here).waited_for
        async with Node(name="there", seeds=[here.endpoint]):
            await until(lambda: not runtime_of(here).waited_for)


def test_frequent_events_are_summed_up_once_a_second() -> None:
    tallies = Tallies()
    reported: list[Notice] = []
    for tenth in range(100):
        for _ in range(tenth):
            tallies.add("slow_consumer", "ann")
            tallies.add("claimed", UNKNOWN_NODE, 1, f"word {tenth}")
        reported += tallies.due(tenth / 10)
    reported += tallies.due(float("inf"))
    assert not tallies.counts
    drops = [notice.dropped for notice in reported if isinstance(notice, SlowConsumer)]
    assert sum(drops) == sum(range(100))
    assert len(drops) <= 11
    claims = [notice for notice in reported if isinstance(notice, Claimed)]
    assert sum(claim.times for claim in claims) == sum(range(100))
    assert (claims[-1].node, claims[-1].about) == (UNKNOWN_NODE, "word 99")


def test_events_about_too_many_clients_are_summed_up() -> None:
    tallies = Tallies()
    for n in range(10_000):
        tallies.add("slow_consumer", f"c{n}", 2)
    reported = [notice for notice in tallies.due(1.0) if isinstance(notice, SlowConsumer)]
    assert len(reported) == 4097
    assert sum(notice.dropped for notice in reported) == 20_000


def test_slow_reader_of_events_learns_how_many_it_missed() -> None:
    board = NoticeBoard()
    feed = board.feed()
    for n in range(FEED_MAX + 7):
        board.post(SlowConsumer("ann", n))
    assert feed.take() == Missed(7)
    assert [feed.take() for _ in range(FEED_MAX)] == [
        SlowConsumer("ann", n) for n in range(7, FEED_MAX + 7)
    ]
    assert feed.take() is None


def test_collected_events_iterator_costs_nothing() -> None:
    board = NoticeBoard()
    kept = board.feed()
    for _ in range(10):
        board.feed()
        gc.collect()
    board.post(SlowConsumer("ann", 1))
    assert len(board._feeds) <= 2
    assert kept.take() == SlowConsumer("ann", 1)


@async_test
async def test_cancelled_reader_of_events_loses_nothing() -> None:
    async with nodes(1) as [node]:
        events = node.events()
        waiting = asyncio.create_task(anext(events))
        await until(lambda: len(feed_of(events).bell))
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        runtime_of(node).board.post(SlowConsumer("ann", 1))
        assert await next_notice(events) == SlowConsumer("ann", 1)
        events.close()
        events.close()
        runtime_of(node).board.post(SlowConsumer("ann", 2))
        assert [notice async for notice in events] == []


@async_test
async def test_losses_are_reported_with_their_numbers() -> None:
    """The effects of the engine and of the outboxes, as they come in the I/O thread."""
    async with nodes(2) as [here, there]:
        events = here.events()
        core = core_of(here)
        with core.lock:
            for _ in range(3):
                cluster_of(core.engine).out.append(ef.Report("gap", there.id, 2))
                core.perform()
            core.sender.outbound.lose(
                core.sender.outbound.stream(there.id),
                unsent=[stand_in(4, 0)],
                unknown=[stand_in(5, 0)],
            )
        reported: set[Notice] = set()
        while len(reported) < 3:
            notice = await next_notice(events)
            if not isinstance(notice, PeerUp):  # it may come late
                reported.add(notice)
        assert reported == {
            Gap(there.id, 6),
            Lost(there.id, 4, "unsent"),
            Lost(there.id, 5, "unknown"),
        }


@async_test
async def test_refused_publications_are_reported_with_their_number() -> None:
    """The events count as many refusals as the receipts."""
    async with nodes(2, config=Config(resume_s=0)) as [here, there]:
        await there.client("ann").join("room", wait="all", timeout=WAIT_S)
        events, core, refused = here.events(), core_of(here), 0
        async with asyncio.timeout(WAIT_S):
            while refused < 3:
                with core.lock:  # it comes back by itself
                    core.engine.handle(ev.LinkDown(there.endpoint), monotonic())
                    cluster_of(core.engine).holds.expire(cluster_of(core.engine).clock.now)
                    core.perform()
                receipt = await here.publish("room", 1)
                refused += receipt.owners.get(there.id) is Outcome.REFUSED_NO_LINK
        reported = list[Refused]()
        while sum(notice.publications for notice in reported) < refused:
            notice = await next_notice(events)
            if isinstance(notice, Refused):
                reported.append(notice)
        assert sum(notice.publications for notice in reported) == refused
        assert {(notice.node, notice.reason) for notice in reported} == {(there.id, "no link")}


@pytest.mark.parametrize("notice", get_args(Notice))
def test_events_documents_every_notice(notice):
    assert f"`{notice.__name__}`" in str(Node.events.__doc__)
