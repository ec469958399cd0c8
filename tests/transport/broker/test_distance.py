"""Nodes that are 300 ms from a real broker with TLS, beside near ones.

`tests/sim/failures/test_distant_broker.py` judges their timing.
"""

import asyncio
import logging

import pytest

from crdtpubsub import Node
from tests.support.brokers import KINDS, brokered
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until
from tests.transport.broker.distant import SETUPS, secured_broker
from tests.transport.broker.helpers import ROUND_TRIP_S, behind_a_line, daily, only, with_mutual_tls

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(120)]

SHORT_OUTAGE_S = 1.5
"""The longest outage that changes no member list."""


@pytest.fixture(params=KINDS)
def broker(request, tmp_path):
    with with_mutual_tls(request.param, tmp_path) as server:
        yield server


def distant_node(broker):
    return behind_a_line(broker, round_trip_s=ROUND_TRIP_S)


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
@only("nats")
@async_test
async def test_distant_subscriber_gets_a_gap_for_a_script_that_was_alone(broker, caplog):
    """The second script waits for the subscriber, as the manual advises."""
    gaps = []
    async with (
        distant_node(broker) as (far, line),
        far.subscribe("room", on_gap=lambda: gaps.append(1)) as room,
    ):
        await line.close()
        broker.kill()
        await asyncio.to_thread(broker.start)
        async with Node(broker=broker.url, wait_for_peers=False) as script:
            assert (await script.publish("room", "missed")).members == 0
        async with Node(broker=broker.url, wait_for_peers=False) as script:
            await line.listen()
            await script.wait_for("room", timeout=3 * WAIT_S)
            assert (await script.publish("room", "awaited")).members == 1
        assert (await room.get(timeout=WAIT_S)).data == "awaited"
        assert gaps
        assert f"{far.name}: connected to" in caplog.text


@pytest.mark.nightly
@pytest.mark.parametrize("setup", SETUPS)
@async_test
async def test_defaults_hold_from_start_to_close(setup, tmp_path, caplog):
    def warnings():
        return [x.getMessage() for x in caplog.records if x.levelno >= logging.WARNING]

    async def echo(requests):
        request = await requests.get(timeout=3 * WAIT_S)
        await request.reply(request.data)

    with secured_broker(setup, tmp_path) as broker:
        async with (
            brokered(broker.near_url) as (near,),
            near.subscribe("near") as near_inbox,
            broker.route() as route,
            Node(broker=route.url) as far,
        ):
            assert far.connected
            async with far.subscribe("far") as far_inbox:
                await near.publish("far", "first")
                assert (await far_inbox.get(timeout=WAIT_S)).data == "first"
                request = far.request("near", "ping", timeout=WAIT_S)
                reply, _ = await asyncio.gather(request, echo(near_inbox))
                assert reply.data == "ping"
                assert not warnings()

                await route.cut()
                await asyncio.sleep(SHORT_OUTAGE_S - ROUND_TRIP_S / 2)
                await near.publish("far", "held")
                await far.publish("near", "held")
                await route.mend()
                assert (await far_inbox.get(timeout=3 * WAIT_S)).data == "held"
                assert (await near_inbox.get(timeout=WAIT_S)).data == "held"
                assert (near.count("far"), far.count("near")) == (1, 1)
                assert [x.stats().counters.get("returned", 0) for x in (near, far)] == [0, 0]

            caplog.clear()
            await far.publish("near", "last")
            await far.close()
            assert (await near_inbox.get(timeout=WAIT_S)).data == "last"
            await until(lambda: not near.peers())  # only a goodbye removes a peer at once
            assert not warnings()
