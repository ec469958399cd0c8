"""Nodes answer requests for statistics, within bounds, and count by channel when asked."""

from itertools import pairwise
from typing import Any

import pytest

from crdtpubsub import Node
from crdtpubsub._api.for_integrations.survey import survey_nodes
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine.membership.allowance import BURST, STATS_COST, Allowance
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.limits import STATS_NUMBERS_MAX, STATS_ROWS_MAX
from crdtpubsub._runtime.operations import surveys
from crdtpubsub._runtime.operations.surveys import NodeReport
from crdtpubsub._runtime.reports.traffic import CHANNELS_MAX, TrafficMeter
from tests.protocol.engine.helpers import (
    OTHER,
    PEER,
    engine,
    frame_from,
    info_of,
    linked,
)
from tests.protocol.wire.samples import HEADER, encode, refused
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, joined, nodes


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
async def test_reply_is_charged_for_the_clients_that_it_counts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spent: list[int] = []
    async with nodes(2) as (a, b):
        _clients = [b.client() for _ in range(7 * surveys.ITEMS_PER_UNIT)]
        monkeypatch.setattr(Allowance, "spend", lambda _, units: spent.append(units))
        await ask(a)
    assert (STATS_COST, 7) in pairwise(spent)


def test_only_peers_are_answered_and_only_within_their_allowance() -> None:
    node, request = engine(), msg.Inspect(1, msg.StatsRequest(False, 0))
    linked(node)
    node.receive(frame_from(OTHER, request), 100, 0.2)
    assert not [effect for effect in node.take() if isinstance(effect, ef.Surveyed)]
    node.receive(frame_from(PEER, *[request] * 3000, seq=2), 100, 0.2)
    assert sum(isinstance(effect, ef.Surveyed) for effect in node.take()) == BURST // STATS_COST
    assert node.counters["over_budget"] == 3000 - BURST // STATS_COST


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
