"""Incoming traffic does not keep a node from closing, although its refusals never end."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest

from crdtpubsub import CrdtPubSubError, Node
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, joined, until
from tests.support.ports import free_port

pytestmark = [pytest.mark.net, pytest.mark.slow]

TRAFFIC = {
    "request": lambda node, _to, _n: node.request("service", None, timeout=1),
    "direct request": lambda node, to, _n: node.request(to, None, timeout=1),
    "confirmed": lambda node, _to, _n: node.publish("service", None, confirm=1),
    "confirmed send": lambda node, to, _n: node.send(to, None, confirm=1),
    "send": lambda node, to, _n: node.send(to, None),
    "join": lambda node, to, n: node.join(f"room-{n}", to, timeout=1),
    "own join": lambda node, _to, n: node.client().join(f"room-{n}", wait="all"),
    "lasting channel": lambda node, _to, n: node.add_channel(f"room-{n}", outlives_node=True),
}


@pytest.mark.parametrize("kind", TRAFFIC)
@async_test
async def test_close_ends_while_the_traffic_goes_on(kind):
    async def call(number):
        with suppress(CrdtPubSubError, TimeoutError):
            await TRAFFIC[kind](web, worker.address, number)

    async def keep_calling():
        async with asyncio.TaskGroup() as calls:
            for number in count():
                calls.create_task(call(number))
                started.append(number)
                await asyncio.sleep(0.005)

    started = []
    port = free_port()
    async with (
        Line(port, round_trip_s=0.08) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint, config=PATIENT) as web,
        Node("tcp://127.0.0.1:*", seeds=[line.endpoint], config=PATIENT) as server,
    ):
        await server.met(1, timeout=WAIT_S)
        worker = await joined(server, "worker", "service")
        calling = asyncio.create_task(keep_calling())
        await until(lambda: len(started) > 40)
        core_of(server).status.close_max_s = 2 * WAIT_S
        try:
            await asyncio.wait_for(asyncio.shield(server.close()), WAIT_S)
            assert not calling.done()
        finally:
            calling.cancel()
            await asyncio.wait([calling])
