"""Nodes answer requests for statistics, within bounds, and count by channel only when asked."""

import asyncio
from itertools import pairwise
from math import inf
from typing import Any

import pytest

from crdtpubsub import ClosedError, Node
from crdtpubsub._api.for_integrations.survey import collect_replies, survey_nodes
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.membership.allowance import BURST, STATS_COST, Allowance
from crdtpubsub._protocol.engine.membership.clock import PULSE_S
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.limits import STATS_NUMBERS_MAX, STATS_ROWS_MAX
from crdtpubsub._runtime.operations import member_copies, surveys
from crdtpubsub._runtime.operations.surveys import NodeReport
from crdtpubsub._runtime.reports.traffic import CHANNELS_MAX, TrafficMeter
from tests.protocol.engine.helpers import (
    OTHER,
    PEER,
    PEER_ENDPOINT,
    engine,
    frame_from,
    info_of,
    linked,
)
from tests.protocol.wire.samples import HEADER, PROCESS, encode, refused
from tests.support.coroutines import async_test
from tests.support.faults import hide, stalled
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes, until


async def ask(node: Node, timeout_s: float = WAIT_S, **options: Any) -> dict[str, NodeReport]:
    options = {"same_host": False, "census": False} | options
    return {report.name: report for report in await survey_nodes(node, timeout_s, **options)}


@async_test
async def test_every_kind_of_message_is_counted_by_scope_and_channel() -> None:
    async with nodes(2) as (a, b):
        reader = await joined(b, "reader", "room")
        worker = b.scope("big", sharded=True).client("worker")
        await worker.join("room", queue="workers")
        big = a.scope("big", sharded=True)
        await big.wait_for("room", timeout=WAIT_S)
        await a.publish("room", b"before", confirm=WAIT_S)
        assert core_of(b).traffic is None
        await ask(a, count_s=60)
        for _ in range(10):
            await a.publish("room", b"12345678")
        await a.publish("room", b"12345678", headers={"k": "v"}, confirm=WAIT_S)
        await b.publish("room", b"12345678")
        await big.publish("room", b"12345678", confirm=WAIT_S)
        await a.send(reader.address, "in no channel", confirm=WAIT_S)
        reply = (await ask(a, count_s=60))["n1"].reply
        assert reply.busiest == (("default", "room", 12, 120), ("big", "room", 1, 10))
        counters = dict(reply.counters)
        assert counters["publications_received"] + counters["confirmed_received"] == 13
        assert counters["jobs_received"] == 1
        assert dict(reply.gauges)["own_members"] == 2
        assert 2 * len(b.stats().counters) < STATS_NUMBERS_MAX


@async_test
async def test_counting_ends_when_nobody_asks() -> None:
    async with nodes(2) as (a, b):
        reader = await joined(b, "reader", "room")
        await ask(a)  # as for a scrape
        assert core_of(b).traffic is None
        await ask(a, count_s=0.001)
        assert core_of(a).traffic is None
        async with asyncio.timeout(WAIT_S):
            while core_of(b).traffic is not None:
                await a.publish("room", 1)
                await message(reader)


def test_meter_forgets_quiet_channels_and_keeps_the_busy_one() -> None:
    meter = TrafficMeter(0.0)
    for number in range(10 * CHANNELS_MAX):
        meter.count("default", f"user {number}", 1, 5)
        if number % 100 == 0:
            meter.count("default", "busy", 2, 10)
    forgotten = f"user {CHANNELS_MAX - 2}"
    meter.count("default", forgotten, 100, 500)
    counted_s, busiest = meter.read(1.0)
    assert (counted_s, len(busiest)) == (1.0, STATS_ROWS_MAX)
    assert busiest[:2] == (("default", "busy", 206, 1030), ("default", forgotten, 100, 500))
    assert meter.read(1.25) == (1.25, busiest)  # a second reader takes nothing from the first
    assert meter.read(2.0) == (1.0, ())


def test_meter_counts_all_streams_and_they_displace_no_channel() -> None:
    meter, streams = TrafficMeter(0.0), 2 * CHANNELS_MAX
    meter.count("default", "quiet", 1, 5)
    for number in range(streams):
        meter.count("crdtpubsub.streams", f"live:{number}", 2, 10)
    assert meter.read(1.0)[1] == (
        ("crdtpubsub.streams", "all streams", 2 * streams, 10 * streams),
        ("default", "quiet", 1, 5),
    )


@async_test
async def test_survey_of_a_silent_peer_can_time_out_be_cancelled_or_closed() -> None:
    async with nodes(2, config=PATIENT) as (a, b), stalled(b):
        silent = (await ask(a, 0.01))["n1"]
        assert silent.reply is None
        cancelled, closed = asyncio.create_task(ask(a, 60)), asyncio.create_task(ask(a, 60))
        await asyncio.sleep(0)  # both have begun
        cancelled.cancel()
        await a.close()
        with pytest.raises(ClosedError):
            await closed
        assert cancelled.cancelled()


@async_test
async def test_peer_that_ended_is_reported_briefly_and_again_if_it_reconnects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with nodes(2, config=PATIENT) as (a, b):
        with core_of(b).lock:  # so that it does not answer
            hide(a, b)
            monkeypatch.setattr(surveys, "ENDED_SHOWN_S", inf)
            assert (await ask(a))["n1"].opinions == {"down": 1}
            monkeypatch.setattr(surveys, "ENDED_SHOWN_S", -inf)
            (own,) = (await ask(a)).values()
            assert own.reply.troubled == ()
        await until(lambda: a.peers()[0].linked)
        assert (await ask(a))["n1"].reply is not None


@async_test
async def test_reply_is_charged_for_the_clients_that_it_counts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spent: list[int] = []
    async with nodes(2) as (a, b):
        _clients = [b.client() for _ in range(7 * surveys.ITEMS_PER_UNIT)]
        monkeypatch.setattr(Allowance, "spend", lambda _, units: spent.append(units))
        await ask(a)
    assert (STATS_COST, 7) in pairwise(spent)


@async_test
async def test_reply_of_another_kind_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    def answer_twice(engine: Any, asker: Any, request: msg.CopiesRequest) -> msg.Page:
        engine.cluster.send([asker.node], msg.InspectReply(survey.id, msg.Copies(())))
        return msg.Page((), next_seq=0)  # it must not replace the first answer

    monkeypatch.setattr(member_copies, "answer", answer_twice)
    async with nodes(3) as (a, b, _not_asked):
        request = msg.CopiesRequest("default", "room", ())
        survey = surveys.Survey(request, msg.Copies, node_ids=[b.id])
        await collect_replies(a, survey, WAIT_S, resend_s=WAIT_S)
        assert survey.replies == {b.id: msg.Copies(())}


def test_only_peers_are_answered_and_only_within_their_allowance() -> None:
    node, request = engine(), msg.Inspect(1, msg.StatsRequest(False, 0))
    linked(node)
    node.receive(frame_from(OTHER, request), 100, 0.2)
    assert not [effect for effect in node.take() if isinstance(effect, ef.Surveyed)]
    node.receive(frame_from(PEER, *[request] * 3000, seq=2), 100, 0.2)
    assert sum(isinstance(effect, ef.Surveyed) for effect in node.take()) == BURST // STATS_COST
    assert node.counters["over_budget"] == 3000 - BURST // STATS_COST


def test_process_travels_in_the_welcome_and_needs_no_frame_of_its_own() -> None:
    node, hello = engine(), msg.Hello(info_of(PEER, PEER_ENDPOINT), 7)
    node.handshake.process = PROCESS
    node.receive(frame_from(PEER, hello, to=msg.ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(PEER_ENDPOINT, 1), 0.1)
    _, welcome = [e.record for e in node.take() if isinstance(e, ef.Greet | ef.Send)]
    assert welcome.process == PROCESS


def test_delay_of_the_io_thread_is_that_of_its_recent_ticks() -> None:
    node = engine()
    clock = node.cluster.clock
    node.handle(ev.Tick(), 100.0)  # the time between creation and start is no delay
    assert clock.delay_s(100.0) == 0
    node.handle(ev.Tick(), now := clock.pulse_at + 0.25)
    assert clock.delay_s(now) == pytest.approx(0.25)
    for _ in range(4):
        node.handle(ev.Tick(), now := clock.pulse_at)
    assert clock.delay_s(now) == 0
    assert clock.delay_s(now + PULSE_S + 3) >= 3


@pytest.mark.parametrize(
    "record",
    [
        msg.InspectReply(1, msg.StatsReply((("a", 1),) * (STATS_NUMBERS_MAX + 1), (), (), ())),
        msg.InspectReply(1, msg.StatsReply((), (), (), (("s", "c", 1, 1),) * (STATS_ROWS_MAX + 1))),
        msg.InspectReply(1, msg.StatsReply((), (), (), (("s", "\x1b[2J", 1, 1),))),
        msg.InspectReply(1, msg.StatsReply((("a", -1),), (), (), ())),
        msg.Welcome(1, 2, info_of(PEER, "x"), (), msg.ProcessInfo("\x1b[2J", 1, "p", "v", 0)),
        msg.Welcome(1, 2, info_of(PEER, "x"), (), msg.ProcessInfo("h", 1, "p", "v", 2**63)),
    ],
)
def test_long_tables_and_control_characters_are_refused(record: msg.Record) -> None:
    assert refused(encode(msg.Frame(HEADER, (record,))))
