"""A slow broker is not a dead one, and a dead one is noticed as quickly as ever."""

import asyncio

import pytest

from crdtpubsub import Config, Node
from crdtpubsub._protocol.engine.membership.reconnect_times import ReconnectTimes
from crdtpubsub._transport.base import Unheard
from crdtpubsub._transport.broker import lag
from crdtpubsub._transport.broker.lag import PATIENCE_MIN_S, BrokerLag
from crdtpubsub._transport.broker.roster import (
    CALL,
    CHECK,
    HEARTBEAT,
    UNHEARD_S,
    Roster,
    address_of,
)
from crdtpubsub.names import VIA
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, until
from tests.transport.broker.helpers import only


def test_patience_is_shortest_until_the_broker_is_slow_and_again_afterwards():
    slowness = BrokerLag("a")
    slowness.on_answer(0.5)
    slowness.on_call(20)
    assert slowness.patience_s == PATIENCE_MIN_S
    slowness.on_answer(3.0)
    assert 12 <= slowness.patience_s < 18
    slowness.on_answer(3600.0)
    assert slowness.patience_s < Config().resume_s
    for _ in range(9):
        slowness.on_answer(0.001)
    assert slowness.patience_s == PATIENCE_MIN_S


def new_roster(letter, on_publish, reconnect_times):
    def publish(_to, message, _tag):
        on_publish(message)

    return Roster(
        letter, VIA + letter * 32, publish, 0.0, Config(), reconnect_times=reconnect_times
    )


@pytest.mark.parametrize(
    ("message", "is_heard"),
    [
        (HEARTBEAT + address_of(VIA + "a" * 32).encode(), True),
        (HEARTBEAT + address_of(VIA + "c" * 32).encode(), False),
        (CHECK, False),
    ],
    ids=["previous node", "other node", "check"],
)
def test_only_a_heartbeat_of_the_previous_node_shows_that_it_runs(message, is_heard):
    roster = new_roster("b", lambda _message: None, ReconnectTimes())
    roster.on_subscribed(0.0)
    previous = new_roster("a", lambda call: roster.on_message(call, 0.0), ReconnectTimes())
    previous.on_subscribed(0.0)
    assert roster.on_message(message, UNHEARD_S / 2)
    roster.tick(UNHEARD_S, 1)
    assert (Unheard(previous.endpoint) not in roster.events) is is_heard


def test_unanswered_call_is_repeated_later_while_the_broker_is_slow():
    def calls_within(seconds, lag_s):
        sent = []
        roster = new_roster("a", sent.append, ReconnectTimes())
        roster.lag.on_answer(lag_s)
        roster.on_subscribed(0.0)
        while roster.due_at < seconds:
            roster.tick(roster.due_at, 1)
        return sum(message.startswith(CALL) for message in sent)

    assert calls_within(13, lag_s=0.001) == 7
    assert calls_within(13, lag_s=4.0) == 2


class LateLine(Line):
    async def pass_on(self, link, data, *, inward):
        await asyncio.sleep(0 if inward else 0.6)
        return data


@pytest.mark.net
@pytest.mark.slow
@only("nats")
@async_test
async def test_node_connects_to_a_server_that_always_answers_beyond_its_patience(
    broker, monkeypatch
):
    monkeypatch.setattr(lag, "PATIENCE_MIN_S", 0.5)
    async with (
        LateLine(broker.port) as line,
        Node(broker=f"{broker.kind}://127.0.0.1:{line.port}", wait_for_peers=False) as node,
    ):
        await until(lambda: node.connected, timeout=3 * WAIT_S)
        await node.met(0, timeout=WAIT_S)
