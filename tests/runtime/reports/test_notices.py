"""Tallies and feeds of notices, and the reports behind them."""

import asyncio
import logging
from collections import Counter
from threading import RLock

import pytest

from crdtpubsub import Config, Missed, NodeId, Outcome, Refused, SlowConsumer
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._runtime.reports.logs import child_log, log
from crdtpubsub._runtime.reports.notices import FEED_MAX, NoticeBoard, Tallies
from crdtpubsub._runtime.reports.reporter import FLAPS_LOGGED_MAX, Reporter
from crdtpubsub._runtime.status import Status
from crdtpubsub._util.system import monotonic
from tests.contract.helpers import next_notice
from tests.runtime.helpers import Subjects, ours
from tests.support.coroutines import async_test
from tests.support.internals import cluster_of, core_of
from tests.support.nodes import WAIT_S, nodes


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


# ---------------------------------------------------------------- log lines


PEER = NodeId("7" * 32)


def test_flapping_peer_logs_are_throttled(caplog):

    reporter = Reporter(Status("n"), Counter(), RLock(), Subjects())
    with caplog.at_level(logging.INFO, "crdtpubsub"):
        for n in range(3 * FLAPS_LOGGED_MAX):
            state = PeerState.DOWN if n % 2 else PeerState.ALIVE
            reporter.report(ef.PeerChanged(PEER, "flappy", state, "tcp://127.0.0.1:1"))
    assert len(ours(caplog, logging.INFO)) == FLAPS_LOGGED_MAX


@pytest.mark.parametrize("name", ["", "asgi", "django"])
def test_names_are_escaped(name, caplog):
    hostile = "é\u202e\u2028\x85\u200b100%"
    (child_log(name) if name else log).warning("%s and %r: %d%%", hostile, hostile, 5)
    assert caplog.messages == [r"é\u202e\u2028\x85\u200b100% and 'é\u202e\u2028\x85\u200b100%': 5%"]
