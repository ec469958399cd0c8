"""`Node.events`: the content, order and frequency of events."""

import asyncio
import time

import pytest

from crdtpubsub import BindError, Node, PeerLeft, PeerUp, SlowConsumer, Snapshot
from tests.contract.helpers import next_notice
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes


@async_test
async def test_peer_up_and_peer_left_are_reported() -> None:
    here = Node(name="here")
    events = here.events()
    async with here:
        async with Node(name="there", seeds=[here.endpoint]) as there:
            assert await next_notice(events) == PeerUp(there.id, "there", there.endpoint)
        assert await next_notice(events) == PeerLeft(there.id, "there", there.endpoint)
    assert [notice async for notice in events] == []


@async_test
async def test_async_with_closes_events_and_watch() -> None:
    async with Node() as node, asyncio.timeout(WAIT_S):
        async with node.events() as events, node.watch("room") as watch:
            assert await anext(watch) == Snapshot(())
        async with Node(seeds=[node.endpoint]) as other, other.subscribe("room"):
            await node.wait_for("room")
            assert [notice async for notice in events] == []
            assert [item async for item in watch] == []


@async_test
async def test_iterator_of_a_node_that_cannot_start_ends() -> None:
    async with Node() as node:
        second = Node(node.endpoint)
        events = second.events()
        with pytest.raises(BindError):
            await second.start()
        assert [notice async for notice in events] == []
        assert [notice async for notice in second.events()] == []


@async_test
async def test_events_of_a_node_that_never_started_end_at_close() -> None:
    node = Node()
    events = node.events()
    await node.close()
    async with asyncio.timeout(WAIT_S):
        assert [notice async for notice in events] == []
        assert [notice async for notice in node.events()] == []


@async_test
async def test_slow_consumer_is_reported_once_a_second_with_its_count() -> None:
    async with nodes(1) as [node]:
        events = node.events()
        slow, other = node.client("slow", max_pending=2), node.client("other")
        for client in (slow, other):
            await client.join("room")
        began_s, reported = time.monotonic(), list[SlowConsumer]()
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
