"""Nodes that are 300 ms from a real broker with TLS, beside near ones."""

import logging

import pytest

from tests.broker.helpers import daily, distant_node, with_mutual_tls
from tests.support.brokers import KINDS, brokered
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, until

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture(params=KINDS)
def broker(request, tmp_path):
    with with_mutual_tls(request.param, tmp_path) as server:
        yield server


@daily("nats")
@async_test
async def test_first_subscribe_and_met_of_a_distant_node_miss_nothing(broker, caplog):
    gaps = []
    async with (
        brokered(broker.url) as (near,),
        near.subscribe("room"),
        distant_node(broker) as (first, _),
    ):
        await first.met(0)
        assert first.count("room") == 1
        async with (
            distant_node(broker) as (second, _),
            second.subscribe("news", on_gap=lambda: gaps.append(1)) as news,
        ):
            await near.publish("news", "near")
            await first.publish("news", "far")
            assert {(await news.get(timeout=WAIT_S)).data for _ in range(2)} == {"near", "far"}
    assert not gaps
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.nightly
@async_test
async def test_distant_script_that_publishes_and_exits_loses_nothing(broker):
    async with distant_node(broker) as (worker, _), worker.subscribe("jobs", queue="q") as jobs:
        async with distant_node(broker) as (script, _):
            await script.publish("jobs", "mail")
        assert (await jobs.get(timeout=WAIT_S)).data == "mail"


@daily("redis")
@async_test
async def test_near_node_does_not_hide_a_distant_one_that_reconnects(broker):
    async with (
        brokered(broker.url) as (near,),
        distant_node(broker) as (far, line),
        far.subscribe("room") as room,
    ):
        peer = core_of(near).engine.cluster.peers[far.id]
        await line.close()
        await until(lambda: peer.off_broker)
        await near.publish("room", "held")
        await line.listen()
        await until(lambda: not (peer.up and peer.off_broker), timeout=3 * WAIT_S)
        assert near.count("room") == 1
        assert (await room.get(timeout=WAIT_S)).data == "held"
