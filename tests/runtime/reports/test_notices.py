"""Tallies and feeds of notices, and the reports behind them."""

import asyncio
import gc
import weakref

from crdtpubsub import (
    Claimed,
    Config,
    Missed,
    Node,
    NodeId,
    Outcome,
    Refused,
    SlowConsumer,
)
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._runtime.reports.notices import FEED_MAX, NoticeBoard, Tallies
from crdtpubsub._util.system import monotonic
from tests.contract.helpers import next_notice
from tests.support.coroutines import async_test
from tests.support.internals import cluster_of, core_of, runtime_of
from tests.support.nodes import WAIT_S, nodes, until

UNKNOWN_NODE = NodeId("0" * 32)


@async_test
async def test_reader_in_a_closed_loop_is_forgotten_at_the_next_event():
    async with Node(name="here") as here:
        loop = asyncio.new_event_loop()

        def listen_once():
            task = loop.create_task(next_notice(here.events()))
            loop.run_until_complete(until(lambda: bool(runtime_of(here).waited_for)))
            loop.close()
            task._log_destroy_pending = False  # noqa: SLF001

        await asyncio.to_thread(listen_once)
        assert runtime_of(here).waited_for
        async with Node(name="there", seeds=[here.endpoint]):
            await until(lambda: not runtime_of(here).waited_for)


def test_frequent_events_are_summed_up_once_a_second():
    tallies = Tallies()
    reported = []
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


def test_events_about_too_many_clients_are_summed_up():
    tallies = Tallies()
    for n in range(10_000):
        tallies.add("slow_consumer", f"c{n}", 2)
    reported = [notice for notice in tallies.due(1.0) if isinstance(notice, SlowConsumer)]
    assert len(reported) == 4097
    assert sum(notice.dropped for notice in reported) == 20_000


def test_slow_reader_of_events_learns_how_many_it_missed():
    board = NoticeBoard()
    feed = board.feed()
    for n in range(FEED_MAX + 7):
        board.post(SlowConsumer("ann", n))
    assert feed.take() == Missed(7)
    assert [feed.take() for _ in range(FEED_MAX)] == [
        SlowConsumer("ann", n) for n in range(7, FEED_MAX + 7)
    ]
    assert feed.take() is None


def test_collected_events_iterator_costs_nothing():
    board = NoticeBoard()
    kept = board.feed()
    dropped = weakref.ref(board.feed())
    gc.collect()
    board.post(SlowConsumer("ann", 1))
    assert dropped() is None
    assert kept.take() == SlowConsumer("ann", 1)


@async_test
async def test_refused_publications_are_reported_with_their_number():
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
        reported = []
        while sum(notice.publications for notice in reported) < refused:
            notice = await next_notice(events)
            if isinstance(notice, Refused):
                reported.append(notice)
        assert sum(notice.publications for notice in reported) == refused
        assert {(notice.node, notice.reason) for notice in reported} == {(there.id, "no link")}
