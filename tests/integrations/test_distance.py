"""The integrations wait for a healthy peer that is farther away than their limits on one host."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

pytest.importorskip("channels", reason="channels is not installed: pip install -e '.[dev]'")


from crdtpubsub import Node, Outcome
from crdtpubsub._api.for_integrations import remove_members, survey_nodes
from crdtpubsub.asgi import Channels
from crdtpubsub.django.peers import Peers
from tests.integrations.asgi.direct import Raw, by_token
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


@async_test
async def test_survey_adds_the_round_trip_to_its_timeout():
    async with distant_nodes() as (here, _):
        reports = await survey_nodes(here, ROUND_TRIP_S / 2, same_host=True, census=False)
        assert [report.reply is not None for report in reports] == [True, True]


@async_test
async def test_handler_answers_before_the_removal_that_it_has_requested():
    async with distant_nodes() as (here, there), there.subscribe("admin") as requests:
        sockets = Channels(by_token, node=here)

        @sockets.on("quit")
        async def ask_for_removal(_push):
            return (await here.request("admin", "remove eve", timeout=WAIT_S)).data

        async with Raw(sockets, "eve") as eve:
            await eve.join("room")
            eve.send("room", "quit")
            request = await requests.get(timeout=WAIT_S)
            await Channels(by_token, node=there).remove("room", "eve")
            await request.reply({"done": True})
            await eve.removed("room")
            assert eve.replies() == ["ok"]
