"""Sharded scopes with peers that have no link, or send too many marks."""

import asyncio

import pytest

from crdtpubsub import Config, UnreachableError
from tests.contract.helpers import CHAT, same, sharded
from tests.support.coroutines import async_test
from tests.support.internals import cluster_of, core_of
from tests.support.membership_faults import shorten_removal_waits
from tests.support.nodes import WAIT_S, message, nodes, until, until_raises

pytestmark = pytest.mark.net


def state(scope):
    (found,) = core_of(scope.node).engine.replication.sharded.values()
    return found


@async_test
async def test_unlinked_owner_is_named_and_the_others_are_served(monkeypatch):
    async with sharded(3) as (here, there, third):
        ann, bob, cid = there.client("ann"), there.client("bob"), third.client("cid")
        for client in (ann, bob, cid):
            await client.join("room", wait="all", timeout=WAIT_S)
        engine = core_of(here.node).engine
        link_of = engine.link_of
        for part in (engine, cluster_of(engine)):
            monkeypatch.setattr(
                part, "link_of", lambda x: None if x == third.node.id else link_of(x)
            )
        assert await here.leave("room", bob.address)
        asking = asyncio.create_task(here.request("room", 1, timeout=WAIT_S))
        (await message(ann)).reply(2)
        assert (await asking).data == 2
        shorten_removal_waits(monkeypatch, 0.2)
        with pytest.raises(TimeoutError, match=r"no answer from node 'n2'$"):
            await here.wait_for("room", 0, timeout=0.05)
        with pytest.raises(UnreachableError, match=r"no answer from node 'n2'$"):
            await here.leave("room", cid.address)
        await until_raises(
            UnreachableError, r"no answer from node 'n2'$", lambda: here.del_channel("room")
        )
        assert (ann.channels, cid.channels) == ((), ("room",))


@pytest.mark.slow
@async_test
async def test_peer_with_too_many_marks_syncs_and_recovers():
    async with nodes(2, config=Config(owner_members_max=3)) as (a, b):
        here, there = a.scope(CHAT, sharded=True), b.scope(CHAT, sharded=True)
        await until(lambda: all(state(scope).interests.peers for scope in (here, there)))
        client, interests = there.client("ann"), state(here).interests
        for channel in "abcde":
            await client.join(channel, queue="workers")
            await there.synced(timeout=WAIT_S)
        assert interests.peers[b.id].too_many
        await same(here)
        await same(there)
        await here.publish("e", 1, after=there.token())
        assert (await message(client)).data == 1
        for channel in "abc":
            await client.leave(channel)
        await until(lambda: not interests.unknown)
        assert (interests.peers[b.id].too_many, interests.peers[b.id].count) == (False, 2)
