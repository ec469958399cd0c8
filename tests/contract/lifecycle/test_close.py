"""`close` delivers what was published while a peer makes progress, and reports the rest."""

import asyncio
import logging
from contextlib import suppress
from itertools import count

import pytest

from crdtpubsub import CrdtPubSubError, Lost, Node
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.forking import python
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes, until
from tests.support.ports import free_port
from tests.support.releases import ROOT
from tests.support.staged_nodes import set_close_limit

pytestmark = pytest.mark.net


@async_test
async def test_close_sends_goodbyes_and_then_waits_for_a_slow_peer(setup):
    async with setup.scopes(3, config=PATIENT) as [here, slow, fast]:
        clients = [await joined(scope, "c", "room") for scope in (slow, fast)]
        await here.wait_for("room", 2, timeout=WAIT_S)
        async with stalled(slow.node):
            for number in range(100):
                here.publish_nowait("room", [number, bytes(5000)])
            closing = asyncio.create_task(here.node.close())
            await until(lambda: [peer.name for peer in fast.node.peers()] == ["n1"])
            assert not closing.done()
        await closing
        await until(lambda: [peer.name for peer in slow.node.peers()] == ["n2"])
        for client in clients:
            assert [(await message(client)).data[0] for _ in range(100)] == [*range(100)]


@pytest.mark.slow
@async_test
async def test_changes_made_before_close_reach_a_slow_peer():
    async with nodes(2, config=PATIENT) as (node, slow):
        clients = [slow.client(f"c{number}") for number in range(10_000)]
        for client in clients:  # two channels, so the removed sequence numbers are not one range
            await client.join("stays")
            await client.join("ends")
        await node.wait_for("ends", len(clients), timeout=WAIT_S)
        async with stalled(slow):
            await node.del_channel("ends")
            assert node.stats().counters["outbox_bytes"] > 0
            closing = asyncio.create_task(node.close())
            await until(lambda: "closed" in repr(node))
        await closing
        await until(lambda: not slow.count("ends"))
        assert slow.count("stays") == len(clients)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["alive", "suspect", "down"])
@async_test
async def test_messages_that_a_hung_peer_did_not_take_are_reported(caplog, state):
    async with nodes(2) as (node, hangs):
        await hangs.client("c").join("room")
        await node.wait_for("room", timeout=WAIT_S)
        notices = node.events()
        async with stalled(hangs):
            for number in range(100):
                node.publish_nowait("room", [number, b"x" * 5000])
            await until(lambda: state == "alive" or node.peers()[0].state in (state, "down"))
            await node.close()
        lost = [notice async for notice in notices if isinstance(notice, Lost)]
        assert sum(notice.publications for notice in lost) == 100
        await until(lambda: not hangs.peers())  # it hears the goodbye when it goes on
    (warning,) = [r.getMessage() for r in caplog.records if r.levelno == logging.WARNING]
    assert warning.startswith("n0: closed, and dropped")
    assert ": 100 for n1" in warning


@async_test
async def test_close_does_not_report_a_slow_peer_as_down(caplog):
    async with nodes(2) as (node, slow), slow.subscribe("room"):
        await node.wait_for("room", timeout=WAIT_S)
        set_close_limit(node, 0.001)
        async with stalled(slow):
            node.publish_nowait("room", None)
            await node.close()
    await until(lambda: "closed, and dropped" in caplog.text)
    assert ": 1 for n1\n" in caplog.text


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


@pytest.mark.slow
@async_test
async def test_close_ends_while_the_traffic_goes_on():
    """The refusals of a closing node never end, so it must not wait for the last one."""

    async def call(kind, number):
        with suppress(CrdtPubSubError, TimeoutError):
            await TRAFFIC[kind](web, worker.address, number)

    async def keep_calling():
        async with asyncio.TaskGroup() as calls:
            for number in count():
                for kind in TRAFFIC:
                    calls.create_task(call(kind, number))
                started.append(number)
                await asyncio.sleep(0.02)  # a quarter of the round trip

    started = []
    port = free_port()
    async with (
        Line(port, round_trip_s=0.08) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint) as web,
        Node("tcp://127.0.0.1:*", seeds=[line.endpoint]) as server,
    ):
        await server.met(1, timeout=WAIT_S)
        worker = await joined(server, "worker", "service")
        calling = asyncio.create_task(keep_calling())
        await until(lambda: len(started) > 10)
        set_close_limit(server, 2 * WAIT_S)
        try:
            await asyncio.wait_for(asyncio.shield(server.close()), WAIT_S)
            assert not calling.done()
        finally:
            calling.cancel()
            await asyncio.wait([calling])


# ---------------------------------------------------------------- a slow link

BYTES_PER_S = 100_000
PUBLISHER = """
import os, sys
from crdtpubsub import SyncNode
from crdtpubsub._runtime import runtime, status

seed, queue, count, size, limit_s = sys.argv[1:]
if limit_s:
    status.CLOSE_MAX_S = runtime.CLOSE_WAIT_MAX_S = float(limit_s)
with SyncNode(seeds=[seed], state_dir=None) as node:
    node.wait_for("rows", timeout=30)
    for _ in range(int(count)):
        node.publish_nowait("rows" if not queue else "jobs", bytes(int(size)), queue=queue or None)
os._exit(0)  # no exit hook goes on waiting
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queue", "count", "size", "limit_s"),
    [
        pytest.param("", 40, 10_000, 2, id="messages"),
        pytest.param("", 1, 700_000, 4, id="one long message", marks=pytest.mark.nightly),
        pytest.param("workers", 700, 1000, 2, id="jobs"),
        pytest.param("workers", 1, 700_000, 4, id="one long job", marks=pytest.mark.nightly),
        pytest.param("", 160, 10_000, "", id="default limits", marks=pytest.mark.nightly),
    ],
)
@async_test
async def test_blocking_close_outlasts_its_limit(queue, count, size, limit_s):
    port = free_port()
    async with (
        Line(port, BYTES_PER_S) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint) as node,
        node.subscribe("rows") as rows,
    ):
        arguments = map(str, (line.endpoint, queue, count, size, limit_s))
        publisher = await asyncio.create_subprocess_exec(
            *python(), "-c", PUBLISHER, *arguments, cwd=ROOT
        )
        assert await publisher.wait() == 0
        async with node.subscribe("jobs", queue="workers") as jobs:
            for _ in range(count):
                assert len((await (jobs if queue else rows).get(timeout=WAIT_S)).data) == size
