"""Joins, leaves, updates and removals are visible on return, and reach every node.

A sharded scope lists the members of a channel only after `wait_for` or `watch`.
"""

import asyncio

import msgpack
import pytest

from crdtpubsub import (
    Cause,
    Change,
    ClosedError,
    ConfigError,
    Exit,
    Member,
    NodeId,
    NotSeenError,
    Snapshot,
)
from tests.contract.setups import BROKERS, ON_REQUEST, SETUPS, also_on, not_on
from tests.contract.watching import ids, read
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, joined, message, until, until_raises

pytestmark = [pytest.mark.net, also_on(*SETUPS, *ON_REQUEST)]

REMOVED = Exit("room", "removed")

one_node = not_on("local", *BROKERS, reason="a single node uses no transport")


async def data(reader, count):
    return [(await message(reader)).data for _ in range(count)]


# A02 and A06 of Phoenix.PubSub
@one_node
@async_test
async def test_local_join_and_leave_are_visible_on_return(setup):
    async with setup.scopes(1) as [here]:
        assert await here.wait_for("room", 0, timeout=WAIT_S) == ()
        ann = here.client("ann")
        assert (ann.node, ann.channels, here.count("room")) == (here.node, (), 0)
        assert not await ann.leave("room")
        await ann.join("room", meta={"nick": "ada"})
        (member,) = here.members("room")
        assert (member.channel, member.id, member.node) == ("room", "ann", here.node.id)
        assert (member.meta, here.count("room")) == ({"nick": "ada"}, 1)
        assert here.local_members("room") == (member,)
        assert here.local_channels() == ann.channels == ("room",)
        assert await ann.leave("room")
        assert not await ann.leave("room")
        assert (here.members("room"), here.count("room"), here.local_channels()) == ((), 0, ())


@async_test
async def test_join_and_leave_reach_a_peer(setup):
    async with setup.scopes(2) as [here, there]:
        ann = there.client("ann")
        await there.join("room", ann, meta={"x": 1})
        (member,) = await here.wait_for("room", timeout=WAIT_S)
        assert (member.id, member.node, member.meta) == ("ann", there.node.id, {"x": 1})
        assert (here.local_members("room"), there.local_members("room")) == ((), (member,))
        assert await there.leave("room", ann)
        assert not await there.leave("room", ann)
        await until(lambda: not here.count("room"))
        assert ann.pending == 0, "a client that leaves by itself gets no exit"


@one_node
@async_test
async def test_declared_channels_are_listed_by_prefix(setup):
    async with setup.scopes(1) as [here]:
        await joined(here, "ann", "b", "user:2", "user:1")
        await here.add_channel("user:3")
        assert here.local_channels() == ("b", "user:1", "user:2", "user:3")
        assert here.local_channels("user:") == ("user:1", "user:2", "user:3")
        assert here.local_channels("z") == ()
        if "sharded" not in setup.name:
            for prefix in ("", "user:", "z"):
                assert here.channels(prefix) == here.local_channels(prefix)


@async_test
async def test_join_many_and_leave_many(setup):
    async with setup.scopes(2) as [here, there]:
        clients = [here.client(f"c{n:04}") for n in range(1000)]
        pairs = [("room", client) for client in clients]
        assert await here.join_many(iter(pairs)) == 1000
        assert len(await there.wait_for("room", 1000, timeout=WAIT_S)) == 1000
        last = here.local_members("room")[999]
        assert await here.leave_many(iter([*pairs[:998], ("room", last)])) == 999
        assert await exits(clients[999]) == REMOVED
        for wrong in (5, ["room"], [("room", 5)]):
            with pytest.raises(ConfigError):
                await here.join_many(wrong)
        await until(lambda: ids(there.members("room")) == ["c0998"])


@async_test
async def test_metadata_is_replicated(setup):
    async with setup.scopes(2) as [here, there]:
        ann = here.client("ann")
        with pytest.raises(ConfigError, match="join it first"):
            await ann.update("room", meta=1)
        await ann.join("room")
        for scope in (here, there):
            assert (await scope.wait_for("room", timeout=WAIT_S))[0].meta is None
        for meta in ({"nick": "ada", "tags": [1, 2]}, "text", 0, b"\x00", {}):
            await ann.update("room", meta=meta)
            (member,) = here.members("room")
            assert member.meta == ann.meta("room") == msgpack.unpackb(member.packed_meta) == meta
            await until(lambda meta=meta: there.members("room")[0].meta == meta)
            await ann.join("room")  # without `meta`, it changes none
            assert here.members("room")[0].meta == meta
        await ann.join("room", meta={"a": 1})
        await ann.update("room", meta={"b": 2}, merge=True)
        await until(lambda: there.members("room")[0].meta == {"a": 1, "b": 2})
        assert ann.pending == 0


@async_test
async def test_removed_client_gets_one_exit_and_may_join_again(setup):
    async with setup.scopes(2) as [here, there]:
        ann = await joined(here, "ann", "room")
        (member,) = await there.wait_for("room", timeout=WAIT_S)
        assert await there.leave("room", member)
        assert not await there.leave("room", member)
        assert (await exits(ann), ann.channels) == (REMOVED, ())
        await ann.join("room")
        assert await there.wait_for("room", timeout=WAIT_S) == (member,)
        assert not await here.leave("room", Member("room", "unknown", here.node.id))
        assert not await here.leave("room", Member("room", "ann", NodeId("f" * 32)))
        assert ann.pending == 0
        assert await here.leave("room", member)
        assert await exits(ann) == REMOVED


@async_test
async def test_remote_client_is_joined_by_its_member(setup):
    async with setup.scopes(2) as [here, there]:
        ann = await joined(there, "ann", "lobby")
        (member,) = await here.wait_for("lobby", timeout=WAIT_S)
        await here.join("room", member, meta=1, wait="all", timeout=WAIT_S)
        assert ann.channels == ("lobby", "room")
        assert [m.meta for m in here.members("room")] == [1]
        assert await here.leave("room", here.members("room")[0])
        assert await exits(ann) == REMOVED


@async_test
async def test_del_channel_counts_members_and_sends_each_one_exit(setup):
    async with setup.scopes(3) as opened:
        clients = [await joined(s, f"c{n}", "room", "other") for s in opened for n in range(3)]
        await opened[0].wait_for("room", 9, timeout=WAIT_S)
        assert await opened[0].del_channel("room") == 9
        assert await opened[0].del_channel("room") == 0
        assert await opened[0].del_channel("unknown") == 0
        assert opened[0].members("room") == ()
        for client in clients:
            assert (await exits(client), client.channels) == (REMOVED, ("other",))
        for scope in opened:
            await scope.converged(timeout=WAIT_S)
            assert await scope.wait_for("room", 0, timeout=WAIT_S) == ()
            assert scope.local_channels() == ("other",)
        assert [client.pending for client in clients] == [0] * 9


@async_test
async def test_waiting_for_replication(setup):
    async with setup.scopes(2) as [here, there]:
        ann, bob = here.client("ann"), here.client("bob")
        await here.join("room", ann, wait="all", timeout=WAIT_S)
        await bob.join("hall", wait=1, timeout=WAIT_S)
        for channel in ("room", "hall"):
            assert (await there.publish(channel, 1)).members == 1
        await bob.join("attic")
        assert (await there.publish("attic", 2, after=here.token())).members == 1
        assert await data(bob, 2) == [1, 2]
        await here.synced(timeout=WAIT_S)
        await there.synced(here.token(), timeout=WAIT_S)
        assert await here.converged(timeout=WAIT_S) == ()
        assert [peer.node for peer in await here.met(timeout=WAIT_S)] == [there.node.id]
        await until_raises(
            NotSeenError, "fewer peers are alive", lambda: ann.join("other", wait=9, timeout=0.05)
        )


@async_test
async def test_watch_yields_a_snapshot_and_then_changes(setup):
    async with setup.scopes(2) as [here, there]:
        ann = here.client("ann")
        await ann.join("room", meta="new", wait="all", timeout=WAIT_S)
        watch = there.watch("room")
        first = await read(watch)
        assert isinstance(first, Snapshot)
        assert (ids(first.members), first.members) == (["ann"], there.members("room"))
        await here.client("elsewhere").join("hall")
        await here.client("bob").join("room")
        change = await read(watch)
        assert isinstance(change, Change)
        assert (ids(change.joined), change.left, change.updated) == (["bob"], (), ())
        assert (change.cause, f"{change.cause}") == (Cause.OP, "op")
        await ann.update("room", meta="old")
        change = await read(watch)
        assert (change.joined, change.left) == ((), ())
        assert [m.meta for m in change.updated] == ["old"]
        await ann.leave("room")
        change = await read(watch)
        assert (ids(change.left), change.joined, change.cause) == (["ann"], (), "op")
        assert not change.left[0].down
        await here.node.close()
        assert ids((await read(watch)).left) == ["bob"]
        watch.close()
        assert [item async for item in watch] == []


@async_test
async def test_subscription_ends_with_its_last_membership(setup):
    async with setup.scopes(2) as [here, there]:
        messages = await here.subscribe("one", "two", meta="listener")
        await there.wait_for("one", timeout=WAIT_S)
        (member,) = await there.wait_for("two", timeout=WAIT_S)
        assert (member.meta, messages.client.node) == ("listener", here.node)
        await there.publish("one", 0)
        assert [item.data for item in await messages.get_many(5, timeout=WAIT_S)] == [0]
        await there.publish("one", 1, confirm=WAIT_S)
        await there.del_channel("one")
        await there.publish("two", 2, confirm=WAIT_S)
        await there.leave("two", member)
        assert [item.data async for item in messages] == [1, 2]
        assert messages.exits == [Exit("one", "removed"), Exit("two", "removed")]
        assert messages.client.closed
        with pytest.raises(ClosedError):
            await messages.get()


@one_node
@async_test
async def test_client_and_subscription_close_at_the_end_of_their_block(setup):
    async with setup.scopes(1) as [here]:
        async with here.client("ann") as ann, await here.subscribe("room", id="bob") as messages:
            await ann.join("room")
            assert ids(here.local_members("room")) == ["ann", "bob"]
        assert (ann.closed, messages.client.closed, here.local_members("room")) == (True, True, ())
        await messages.close()
        with pytest.raises(ClosedError):
            await messages.get(timeout=WAIT_S)


@async_test
async def test_closing_a_client_ends_its_memberships_without_an_exit(setup):
    async with setup.scopes(2) as [here, there]:
        client = await joined(here, "c", "one", "two")
        for scope in (here, there):
            for channel in client.channels:
                await scope.wait_for(channel, timeout=WAIT_S)
        await here.publish("one", "left behind")
        await client.close()
        await client.close()
        assert client.closed
        assert client.channels == here.members("one") == here.members("two") == ()
        await until(lambda: not (there.count("one") or there.count("two")))
        assert await data(client, 1) == ["left behind"]
        for call in (client.get(), client.join("one"), client.leave("one")):
            with pytest.raises(ClosedError, match="'c' is closed"):
                await call
        await here.client("c").join("one")
        await client.close()  # it does not affect the new client of that id
        assert here.count("one") == 1


@async_test
async def test_close_ends_waits_and_removes_members_from_peers(setup):
    async with setup.scopes(2) as [here, there]:
        client, messages = await joined(here, "c", "room"), await here.subscribe("room")
        await there.wait_for("room", 2, timeout=WAIT_S)
        await here.publish("room", "last")
        waiting = asyncio.ensure_future(here.wait_for("room", 9))
        await asyncio.sleep(0)
        await here.close()
        await here.close()
        with pytest.raises(ClosedError):
            await asyncio.wait_for(waiting, WAIT_S)
        with pytest.raises(ClosedError):
            await here.publish("room", 1)
        assert await data(client, 1) == [item.data async for item in messages] == ["last"]
        if here == here.node:
            with pytest.raises(ClosedError):
                await client.get()
        else:
            assert [await exits(client)] == messages.exits == [Exit("room", "closed")]
        await until(lambda: not there.members("room", include_down=True))  # left, not down
