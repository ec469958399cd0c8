"""Past a peer's `owner_members_max`, the calls that wait for that peer raise instead of hanging."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import Config, NotSeenError
from tests.contract.setups import also_on, not_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net

LIMIT = 3

answering = not_on("sharded", reason="a sharded peer stores no members")

CALLS = {
    "subscribe": lambda node: node.subscribe("late"),
    "subscribe beside a refused member": lambda node: node.subscribe("excess"),
    "subscribe to a pattern": lambda node: node.subscribe(pattern="late.*"),
    "join": lambda node: node.client().join("late"),
    "join with a timeout": lambda node: node.client().join("late", timeout=3600),
    "join_many": lambda node: node.join_many(iter([("late", node.client())])),
    "join for all": lambda node: node.client().join("late", wait="all"),
    "join for one": lambda node: node.client().join("late", wait=1),
    "synced": lambda node: node.synced(),
}


@asynccontextmanager
async def past_the_limit(setup):
    """Yield a node, a peer that lacks its member of `excess`, and the client of all its members."""
    async with setup.scopes(2, config=Config(owner_members_max=LIMIT)) as [node, peer]:
        client = node.client(max_pending=0)
        for number in range(LIMIT):
            await client.join(str(number), wait="all", timeout=WAIT_S)
        await client.join("excess", wait=False)
        yield node, peer, client


@answering
@also_on("local")
@async_test
async def test_call_past_the_limit_raises_each_time_and_names_the_setting(setup):
    async with past_the_limit(setup) as (node, peer, _), asyncio.timeout(WAIT_S):
        for call in [*CALLS.values()] * 2:
            with pytest.raises(NotSeenError, match="owner_members_max") as raised:
                await call(node)
            assert [*raised.value.missing] == [peer.id]


@answering
@async_test
async def test_refused_subscription_is_closed_and_works_once_there_is_room(setup):
    async with past_the_limit(setup) as (node, peer, client), asyncio.timeout(WAIT_S):
        with pytest.raises(NotSeenError):
            await node.subscribe("late", id="ann")
        assert node.members("late") == ()
        await client.close()
        async with await node.subscribe("late", id="ann") as messages:
            await peer.publish("late", "hello")
            assert (await messages.get()).data == "hello"
