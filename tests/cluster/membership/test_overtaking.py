"""Real nodes whose waits overtake the messages that are queued for a slow peer."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from crdtpubsub import Node, NotSeenError
from tests.support.backlogs import flood, unacknowledging
from tests.support.coroutines import async_test
from tests.support.nodes import PATIENT, WAIT_S, until
from tests.support.processes.remote import network, networks

pytestmark = pytest.mark.net


@asynccontextmanager
async def scopes_of_three(kind, sharded):
    with network(kind) as (first, others):
        async with AsyncExitStack() as stack:
            options = first, others, others
            nodes = [await stack.enter_async_context(Node(**x, config=PATIENT)) for x in options]
            scopes = [node.scope("site", sharded=sharded) for node in nodes]
            for node in nodes:
                await node.met(2, timeout=WAIT_S)
            async with asyncio.timeout(WAIT_S):
                yield scopes


@networks("seeds", "redis")
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("queued", ["question", "answer"])
@async_test
async def test_waits_overtake_a_backlog_but_synced_does_not(kind, sharded, queued):
    async with scopes_of_three(kind, sharded) as (here, peer, _):
        sender, receiver = (here, peer) if queued == "question" else (peer, here)
        bulk = await receiver.node.subscribe("bulk")
        with unacknowledging(receiver.node):
            count = flood(sender.node, "bulk")
            await until(lambda: sender.node.stats().counters["outbox_bytes"])
            room = await here.subscribe("room", on_gap=pytest.fail)
            await peer.publish("room", "hello")
            worker = await here.subscribe("jobs", queue="workers")
            await here.node.met(2)
            await here.client().join("other", wait="all")
            await here.node.add_channel("lobby", outlives_node=True)
            assert "lobby" in peer.node.channels()
            with pytest.raises(NotSeenError):
                await here.synced(timeout=0.05)
        assert (await room.get()).data == "hello"
        await worker.close()
        for _ in range(count):
            await bulk.get()


@networks("seeds")
@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_only_the_successor_of_a_member_waits_for_its_leave(kind, sharded):
    async with scopes_of_three(kind, sharded) as (here, peer, _):
        bulk = await peer.node.subscribe("bulk")
        ann = await here.subscribe("room", id="ann")
        await peer.wait_for("room")
        with unacknowledging(peer.node):
            flood(here.node, "bulk")
            await until(lambda: here.node.stats().counters["outbox_bytes"])
            await ann.close()
            bob = asyncio.ensure_future(here.subscribe("room", id="bob"))
            async with here.subscribe("first"), here.subscribe("second"):
                assert not bob.done()
        async with await bob:
            assert [member.id for member in peer.members("room")] == ["bob"]
        await bulk.close()
