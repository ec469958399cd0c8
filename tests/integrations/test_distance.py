"""The channel layer waits for a healthy peer that is farther away than its limits on one host."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

pytest.importorskip("channels", reason="channels is not installed: pip install -e '.[dev]'")


from crdtpubsub import Node, Outcome
from crdtpubsub._api.for_integrations import remove_members
from crdtpubsub.django.peers import Peers
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port

pytestmark = [pytest.mark.net, pytest.mark.nightly]

ROUND_TRIP_S = 0.6
"""That of two nodes which are each 300 ms from their broker."""


async def distant_address(stack):
    """Return an address to bind, and the one to advertise, which leads there with the delay."""
    port = free_port()
    line = await stack.enter_async_context(Line(port, round_trip_s=ROUND_TRIP_S))
    return f"tcp://127.0.0.1:{port}", line.endpoint


@asynccontextmanager
async def distant_nodes(count=2):
    async with AsyncExitStack() as stack:
        made: list[Node] = []
        for bind, advertise in [await distant_address(stack) for _ in range(count)]:
            node = Node(bind, advertise=advertise, seeds=[earlier.endpoint for earlier in made])
            made.append(await stack.enter_async_context(node))
        await asyncio.gather(*[node.met(count - 1, timeout=2 * WAIT_S) for node in made])
        yield made


@async_test
async def test_django_gets_its_confirmations(caplog):
    async with distant_nodes() as (here, there):
        ann = there.client("ann")
        await ann.join("room", wait="all")
        peers = Peers(here, 60.0)
        assert await peers.send(ann.address, b"") is Outcome.DELIVERED
        receipt = await peers.publish("room", b"")
        assert receipt is not None
        assert receipt.members == 1
        await here.publish("room", b"the removal waits for this")
        assert await remove_members(here, [("room", ann.address)]) == 1
        assert not ann.channels
        assert (peers.silent(), caplog.messages) == (set(), [])
