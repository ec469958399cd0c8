"""A record about a reader's credit may be lost with its link."""

import asyncio

import pytest

from crdtpubsub._protocol.delivery.pacing import grants
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

COUNT = 20


@async_test
async def test_publisher_goes_on_if_the_end_of_its_limit_is_lost(monkeypatch):
    on_credit = grants.Grants.on_credit

    def lose_lifts(self, node_id, record):
        if record.amount is not None:
            on_credit(self, node_id, record)

    monkeypatch.setattr(grants.Grants, "on_credit", lose_lifts)
    monkeypatch.setattr(grants, "LAPSE_S", 10 * WAIT_S)  # as on an overloaded node
    async with (
        nodes(2) as (publisher, subscriber),
        subscriber.subscribe("feed", overflow="wait", max_pending=8) as messages,
    ):

        async def publish_all():
            for number in range(COUNT):
                await publisher.publish("feed", number)
                await publisher.flush()

        publishing = asyncio.create_task(publish_all())
        await until(lambda: publisher.stats().counters["waited_for_reader"])
        numbers = [(await messages.get(timeout=WAIT_S)).data for _ in range(COUNT)]
        await publishing
    assert numbers == [*range(COUNT)]
