"""Real nodes with a secret, which reach each other only through proxies that add 300 ms."""

import logging
from contextlib import AsyncExitStack

import pytest

from crdtpubsub import Node
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port

pytestmark = [pytest.mark.net, pytest.mark.slow]

ROUND_TRIP_S = 0.3


async def start(stack, *seeds):
    """Return a new node, and a second distant address of it, such as a name would give."""
    port = free_port()
    advertised = await stack.enter_async_context(Line(port, round_trip_s=ROUND_TRIP_S))
    alias = await stack.enter_async_context(Line(port, round_trip_s=ROUND_TRIP_S))
    node = Node(
        f"tcp://127.0.0.1:{port}",
        advertise=advertised.endpoint,
        seeds=seeds,
        secret="a secret for distant nodes only",
        wait_for_peers=False,
    )
    return await stack.enter_async_context(node), alias.endpoint


@async_test
async def test_first_calls_of_a_new_node_cover_its_seed_and_those_that_it_names(caplog):
    caplog.set_level(logging.WARNING)
    async with AsyncExitStack() as stack:
        seed, alias = await start(stack)
        other, _ = await start(stack, seed.endpoint)
        for node in (seed, other):
            await node.client(node.name).join("room")
        await other.met(timeout=WAIT_S)
        subscriber, _ = await start(stack, alias)
        reader, _ = await start(stack, alias)

        async with subscriber.subscribe("news") as news:
            for node in (seed, other):
                await node.publish("news", node.name)
            received = {(await news.get(timeout=WAIT_S)).data for _ in range(2)}
        await reader.met(0)

        assert received == {x.id for x in reader.members("room")} == {seed.name, other.name}
        assert caplog.messages == []
