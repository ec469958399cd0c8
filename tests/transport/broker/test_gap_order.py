"""The gap of a broker outage precedes the messages that arrive after that outage."""

import asyncio
import threading

import pytest

from tests.support.brokers import brokered
from tests.support.coroutines import async_test
from tests.support.gaps import GAP, Log
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, until

pytestmark = pytest.mark.net


@async_test
async def test_message_that_arrives_while_the_node_subscribes_follows_the_gap(broker, monkeypatch):
    """The server forwards messages before it has answered the checks that end the login."""
    async with brokered(broker.url, broker.url, config=PATIENT) as (publisher, reader):
        seen = Log()
        room = await reader.subscribe("room", on_gap=seen.gap)
        transport = core_of(reader).transport
        adapter = type(transport._client)
        subscribe = adapter.subscribe
        on_message = transport._roster.on_message
        is_subscribed = threading.Event()
        has_arrived = threading.Event()

        def note_arrival(message, now):
            if b"held message" in message:
                has_arrived.set()
            return on_message(message, now)

        async def subscribe_slowly(client, subjects):
            counts_right = await subscribe(client, subjects)
            if client is transport._session.client:
                is_subscribed.set()
                await until(has_arrived.is_set, timeout=3 * WAIT_S)
            else:  # the publisher sends as soon as this returns
                await until(is_subscribed.is_set, timeout=3 * WAIT_S)
            return counts_right

        monkeypatch.setattr(transport._roster, "on_message", note_arrival)
        monkeypatch.setattr(adapter, "subscribe", subscribe_slowly)
        async with room:
            broker.kill()
            await until(lambda: not (publisher.connected or reader.connected))
            await publisher.publish("room", "held message")
            await asyncio.to_thread(broker.start)
            seen.add([await room.get(timeout=3 * WAIT_S)])
        assert seen == [GAP, "held message"]
