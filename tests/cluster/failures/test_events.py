"""The events that `Node.events` emits when a process dies."""

import asyncio

from crdtpubsub import Node, NodeId, Notice, PeerDown, PeerUp
from tests.support.coroutines import async_test
from tests.support.processes.cluster import WAIT_S, Cluster


@async_test
async def test_killed_process_is_down_and_its_successor_a_new_peer() -> None:
    async with Cluster() as cluster:
        a = await cluster.start("a")
        async with Node(
            name="here", seeds=[a.endpoint], insecure=True, wait_for_peers=False
        ) as here:
            events = here.events()

            async def next_notice() -> Notice:
                async with asyncio.timeout(WAIT_S):
                    return await anext(events)

            first = PeerUp(NodeId(a.id), "a", a.endpoint)
            assert await next_notice() == first
            await a.kill()
            assert await next_notice() == PeerDown(first.node, "a", a.endpoint)
            await a.start([here.endpoint])
            again = await next_notice()
            assert isinstance(again, PeerUp)
            assert again.node == a.id != first.node
