"""`events` reports peers and losses in order, and its numbers add up."""

import asyncio
import gc
import time
from contextlib import suppress

import pytest

from crdtpubsub import BrokerChanged, Change, Node, PeerLeft, PeerUp, SlowConsumer, Snapshot
from tests.contract.helpers import next_notice
from tests.contract.setups import also_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@also_on("blocking")
@async_test
async def test_peer_up_and_peer_left_are_reported(setup):
    here = setup.node(name="here")
    events = here.events()
    async with here:
        if setup.broker_url:
            assert await next_notice(events) == BrokerChanged(setup.broker_url, True, "")
        async with setup.node(here, name="there") as there:
            assert await next_notice(events) == PeerUp(there.id, "there", there.endpoint)
        assert await next_notice(events) == PeerLeft(there.id, "there", there.endpoint)
    assert [notice async for notice in events] == []


@also_on("blocking")
@async_test
async def test_block_closes_events_and_a_watch_also_after_an_exception(setup):
    async with setup.node() as node:
        with suppress(KeyError):
            async with node.events() as events, node.watch("room") as watch:
                assert await anext(watch) == Snapshot(())
                raise KeyError
        async with setup.node(node) as other:
            await other.client().join("room")
            await node.wait_for("room", timeout=WAIT_S)
            assert [notice async for notice in events] == []
            assert [item async for item in watch] == []


@async_test
async def test_events_of_a_node_that_never_started_end_at_close():
    node = Node()
    events = node.events()
    await node.close()
    async with asyncio.timeout(WAIT_S):
        assert [notice async for notice in events] == []
        assert [notice async for notice in node.events()] == []


@async_test
async def test_slow_consumer_is_reported_once_a_second_with_its_count():
    async with nodes(1) as [node]:
        events = node.events()
        slow, other = node.client("slow", max_pending=2), node.client("other")
        for client in (slow, other):
            await client.join("room")
        began_s, reported = time.monotonic(), []
        for expected in (48, 98):
            for n in range(50):
                await node.publish("room", n)
            while sum(notice.dropped for notice in reported) < expected:
                notice = await next_notice(events)
                assert isinstance(notice, SlowConsumer)
                reported.append(notice)
            assert sum(notice.dropped for notice in reported) == expected == slow.dropped
        assert {notice.client for notice in reported} == {"slow"}
        assert len(reported) <= 2 + time.monotonic() - began_s


@async_test
async def test_task_without_a_reference_keeps_receiving_events():
    """An event loop holds its tasks weakly, so the node must hold those that wait."""
    reported = []

    async def listen(items):
        async for item in items:
            reported.append(item)  # noqa: PERF401  (each as it comes)

    async with Node(name="here") as here:
        for items in (here.events(), here.watch("room")):
            asyncio.create_task(listen(items))  # noqa: RUF006  (that is what it is about)
        del items
        await until(lambda: reported)  # the snapshot
        await asyncio.sleep(0)
        gc.collect()
        async with Node(name="there", seeds=[here.endpoint]) as there:
            await there.client("ann").join("room")
            await until(lambda: {PeerUp, Change} <= set(map(type, reported)))
        await until(lambda: PeerLeft in map(type, reported))
