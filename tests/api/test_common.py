"""The behaviour that nodes, scopes and sharded scopes share, in asyncio and in blocking code.

A sharded scope lists the members of a channel only after `wait_for` or `watch`.
"""

import asyncio
import time
from typing import Any

import msgpack
import pytest

from crdtpubsub import (
    Address,
    Cause,
    Change,
    ClosedError,
    ConfigError,
    Exit,
    Member,
    NodeId,
    NoMembersError,
    NotSeenError,
    Outcome,
    Receipt,
    Replied,
    Snapshot,
)
from tests.support.adapters import KINDS_AND_BROKERS, scopes
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, joined, message, nothing_before, until, until_raises

pytestmark = [pytest.mark.net, pytest.mark.parametrize("kind", KINDS_AND_BROKERS)]

REMOVED = Exit("room", "removed")


async def data(reader: Any, count: int) -> list[Any]:
    return [(await message(reader)).data for _ in range(count)]


async def next_item(watch: Any) -> Any:
    return await asyncio.wait_for(anext(watch), WAIT_S)


def ids(members: tuple[Member, ...]) -> list[str]:
    return [member.id for member in members]


# ---------------------------------------------------------------- members


# A02 and A06 of Phoenix.PubSub
@async_test
async def test_local_join_and_leave_are_visible_on_return(kind: str) -> None:
    async with scopes(kind, 1) as [here]:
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
async def test_join_and_leave_reach_a_peer(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        ann = there.client("ann")
        await there.join("room", ann, meta={"x": 1})
        (member,) = await here.wait_for("room", timeout=WAIT_S)
        assert (member.id, member.node, member.meta) == ("ann", there.node.id, {"x": 1})
        assert (here.local_members("room"), there.local_members("room")) == ((), (member,))
        assert await there.leave("room", ann)
        assert not await there.leave("room", ann)
        await until(lambda: not here.count("room"))
        assert ann.pending == 0, "a client that leaves by itself gets no exit"


@async_test
async def test_declared_channels_are_listed_by_prefix(kind: str) -> None:
    async with scopes(kind, 1) as [here]:
        await joined(here, "ann", "b", "user:2", "user:1")
        await here.add_channel("user:3")
        assert here.local_channels() == ("b", "user:1", "user:2", "user:3")
        assert here.local_channels("user:") == ("user:1", "user:2", "user:3")
        assert here.local_channels("z") == ()
        if "sharded" not in kind:
            for prefix in ("", "user:", "z"):
                assert here.channels(prefix) == here.local_channels(prefix)


@async_test
async def test_join_many_and_leave_many(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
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
async def test_metadata_is_replicated(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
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
async def test_removed_client_gets_one_exit_and_may_join_again(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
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
async def test_remote_client_is_joined_by_its_member(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        ann = await joined(there, "ann", "lobby")
        (member,) = await here.wait_for("lobby", timeout=WAIT_S)
        await here.join("room", member, meta=1, wait="all", timeout=WAIT_S)
        assert ann.channels == ("lobby", "room")
        assert [m.meta for m in here.members("room")] == [1]
        assert await here.leave("room", here.members("room")[0])
        assert await exits(ann) == REMOVED


@async_test
async def test_del_channel_counts_members_and_sends_each_one_exit(kind: str) -> None:
    async with scopes(kind, 3) as opened:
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
async def test_waiting_for_replication(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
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
async def test_watch_yields_a_snapshot_and_then_changes(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        ann = here.client("ann")
        await ann.join("room", meta="new", wait="all", timeout=WAIT_S)
        watch = there.watch("room")
        first = await next_item(watch)
        assert isinstance(first, Snapshot)
        assert (ids(first.members), first.members) == (["ann"], there.members("room"))
        await here.client("elsewhere").join("hall")
        await here.client("bob").join("room")
        change = await next_item(watch)
        assert isinstance(change, Change)
        assert (ids(change.joined), change.left, change.updated) == (["bob"], (), ())
        assert (change.cause, f"{change.cause}") == (Cause.OP, "op")
        await ann.update("room", meta="old")
        change = await next_item(watch)
        assert (change.joined, change.left) == ((), ())
        assert [m.meta for m in change.updated] == ["old"]
        await ann.leave("room")
        change = await next_item(watch)
        assert (ids(change.left), change.joined, change.cause) == (["ann"], (), "op")
        assert not change.left[0].down
        await here.node.close()
        assert ids((await next_item(watch)).left) == ["bob"]
        watch.close()
        assert [item async for item in watch] == []


# ---------------------------------------------------------------- messages


# B01 and B02 of Phoenix.PubSub
@async_test
async def test_publish_reaches_all_members(kind: str) -> None:
    async with scopes(kind, 3) as [a, b, c]:
        clients = [await joined(scope, f"c{n}", "room") for scope in (a, b, c) for n in range(2)]
        outsider = await joined(b, "outsider", "hall")
        await a.wait_for("room", 6, timeout=WAIT_S)
        payload = {"n": [1, "zwei", b"3", None, 4.5, True]}
        receipt = await a.publish("room", payload)
        assert receipt.members == 6
        assert receipt.owners == {
            a.node.id: Outcome.DELIVERED,
            b.node.id: Outcome.QUEUED,
            c.node.id: Outcome.QUEUED,
        }
        assert a.publish_nowait("room", 2) == 6
        for client in clients:
            got = await message(client)
            assert (got.data, got.channel, got.sender) == (payload, "room", a.node.id)
            assert (dict(got.headers), await data(client, 1)) == ({}, [2])
        assert (await a.publish("empty", 1)).owners == {}
        await nothing_before(outsider, a)


# A11 of Phoenix.PubSub
@async_test
async def test_headers_arrive_with_the_message(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        ann = await joined(there, "ann", "room", "hall")
        for channel in ("room", "hall"):
            await here.publish(channel, 1, headers={"in": channel})
        for channel in ("room", "hall"):
            got = await message(ann)
            assert (got.channel, dict(got.headers)) == (channel, {"in": channel})


# A03 to A05, A09 and A10 of Phoenix.PubSub
@async_test
async def test_excluded_member_gets_no_message(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        ann, bob = await joined(here, "ann", "room"), await joined(here, "bob", "room")
        cid = await joined(there, "cid", "room")
        members = {m.id: m for m in await here.wait_for("room", 3, timeout=WAIT_S)}
        assert (await here.publish("room", 1, exclude=ann)).members == 2
        assert here.publish_nowait("room", 2, exclude=bob) == 2
        assert (await here.publish("room", 3, exclude=members["cid"])).members == 2
        assert (await here.publish("room", 4, exclude=here.client("outsider"))).members == 3
        got = [await data(client, 3) for client in (ann, bob, cid)]
        assert got == [[2, 3, 4], [1, 3, 4], [1, 2, 4]]


# B03 of Phoenix.PubSub
@pytest.mark.parametrize("confirm", [None, WAIT_S])
@async_test
async def test_send_reaches_one_client(kind: str, confirm: float | None) -> None:
    async with scopes(kind, 2) as [here, there]:
        ann, bob = await joined(there, "ann", "room"), await joined(there, "bob", "room")
        members = {m.id: m for m in await here.wait_for("room", 2, timeout=WAIT_S)}
        owner = there.node.id
        outcome, clients = (Outcome.DELIVERED, {owner: 1}) if confirm else (Outcome.QUEUED, {})
        receipt = await here.send(members["ann"], "hello", confirm=confirm)
        assert receipt == Receipt(1, {owner: outcome}, clients)
        got = await message(ann)
        assert (got.channel, got.data, got.sender) == ("room", "hello", here.node.id)
        await bob.leave("room")
        await here.send(Address.parse(str(bob.address)), 7, headers={"x": "y"}, confirm=confirm)
        got = await message(bob)
        assert (got.channel, got.data, got.headers) == ("", 7, {"x": "y"})
        receipt = await there.send(ann.address, "local", confirm=confirm)  # A07 of Phoenix.PubSub
        assert receipt == Receipt(1, {owner: Outcome.DELIVERED}, clients)
        assert await data(ann, 1) == ["local"]
        unknown = NodeId("ab" * 16)  # A08 of Phoenix.PubSub, which returns ok
        receipt = await there.send(Address(unknown, "ann"), 1, confirm=confirm)
        assert receipt == Receipt(0, {unknown: Outcome.REFUSED_NO_LINK})
        await nothing_before(ann, there)


@async_test
async def test_confirmed_publish_counts_the_clients_of_each_owner(kind: str) -> None:
    async with scopes(kind, 3) as [a, b, c]:
        clients = [await joined(scope, f"c{n}", "room") for scope in (a, b) for n in range(2)]
        one, two = a.node.id, b.node.id
        receipt = await c.publish("room", "to all", confirm=WAIT_S)
        delivered = dict.fromkeys((one, two), Outcome.DELIVERED)
        assert receipt.check() == Receipt(4, delivered, {one: 2, two: 2})
        receipt = await a.publish("room", 2, exclude=clients[0], headers={"k": "v"}, confirm=WAIT_S)
        assert receipt.clients == {one: 1, two: 2}
        assert [client.pending for client in clients] == [1, 2, 2, 2]
        first, last = await clients[2].get_many()
        assert (first.data, last.data, last.headers, last.sender) == ("to all", 2, {"k": "v"}, one)
        assert await a.publish("empty", 1, confirm=WAIT_S) == Receipt(0, {})
        assert a.stats().counters["confirmed"] == 2


@async_test
async def test_confirmed_message_to_a_full_queue_is_refused(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        small, owner = there.client("small", max_pending=1), there.node.id
        await small.join("room", wait="all", timeout=WAIT_S)
        assert (await here.publish("room", 1, confirm=WAIT_S)).clients == {owner: 1}
        receipt = await here.publish("room", 2, confirm=WAIT_S)
        assert receipt == Receipt(0, {owner: Outcome.REFUSED_FULL})
        assert (receipt.owners[owner].refused, receipt.owners[owner].reason) == (True, "full queue")
        large = await joined(there, "large", "room")
        assert (await here.publish("room", 3, confirm=WAIT_S)).clients == {owner: 1}
        assert (await there.publish("room", 4, confirm=WAIT_S)).clients == {owner: 1}
        assert (await data(small, 1), small.pending, small.dropped) == ([1], 0, 0)
        assert await data(large, 2) == [3, 4]
        assert (await here.send(Member("room", "unknown", owner), 1, confirm=WAIT_S)).members == 0
        with pytest.raises(ConfigError, match="positive number of seconds"):
            await here.publish("room", 1, confirm=0)


@async_test
async def test_request_gets_the_reply_of_one_member(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        with pytest.raises(NoMembersError):
            await here.request("work", 1, timeout=WAIT_S)
        ann, own = await joined(there, "ann", "work"), await joined(here, "own", "work")
        members = {m.id: m for m in await here.wait_for("work", 2, timeout=WAIT_S)}
        for to, options in (("work", {"exclude": own}), (members["ann"], {}), (ann.address, {})):
            call = here.request(to, 1, timeout=WAIT_S, headers={"a": "b"}, **options)
            requesting = asyncio.ensure_future(call)
            request = await message(ann)
            assert (request.data, request.sender) == (1, here.node.id)
            assert (dict(request.headers), request.wants_reply) == ({"a": "b"}, True)
            replied = request.reply(2, headers={"c": "d"})
            assert isinstance(replied, Replied)
            assert replied
            reply = await requesting
            assert (reply.data, dict(reply.headers), reply.sender) == (2, {"c": "d"}, there.node.id)
        with pytest.raises(TimeoutError, match="'ann' on node 'n1'"):
            await here.request(members["ann"], 2, timeout=0.2)


@async_test
async def test_each_queue_group_gets_a_message_once(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        workers = [await scope.subscribe("jobs", queue="workers") for scope in (here, there)]
        auditor = there.client("auditor")
        await auditor.join("jobs", queue="audit")
        members = await here.wait_for("jobs", 3, timeout=WAIT_S)
        assert sorted(m.group for m in members) == ["audit", "workers", "workers"]
        for n in range(10):
            receipt = await here.publish("jobs", n, confirm=WAIT_S if n % 2 else None)
            assert (receipt.members, {*receipt.groups}) == (2, {"audit", "workers"})
        assert sorted(await data(auditor, 10)) == [*range(10)]
        await until(lambda: sum(worker.client.pending for worker in workers) == 10)
        shares = [await worker.get_many(timeout=WAIT_S) for worker in workers]  # neither is empty
        assert sorted(job.data for share in shares for job in share) == [*range(10)]
        await there.join("jobs", auditor, queue="workers")
        assert {m.group for m in there.local_members("jobs")} == {"workers"}


@async_test
async def test_pattern_receives_the_channels_that_match(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        async with await there.subscribe("orders.new", "news", pattern="orders.*") as orders:
            assert "'orders.*'" in repr(orders.blocking if "blocking" in kind else orders)
            await there.synced(timeout=WAIT_S)
            for channel in ("orders.new", "orders.eu.paid", "order.new", "news", "orders."):
                await here.publish(channel, channel)
            matching = ["orders.new", "orders.eu.paid", "news", "orders."]
            got = [await message(orders) for _ in matching]
            assert [item.data for item in got] == [item.channel for item in got] == matching
            assert there.local_channels() == ("news", "orders.new"), "a pattern is no channel"
            assert await here.wait_for("orders.eu.paid", 0, timeout=WAIT_S) == ()
        await until(lambda: here.publish_nowait("orders.old", 1) == 0)


# ---------------------------------------------------------------- clients and subscriptions


@pytest.mark.parametrize(
    ("overflow", "kept"), [("drop_oldest", [7, 8, 9]), ("drop_newest", [0, 1, 2])]
)
@async_test
async def test_full_queue_drops_by_its_policy(kind: str, overflow: str, kept: list[int]) -> None:
    async with scopes(kind, 1) as [here]:
        client = here.client(max_pending=3, overflow=overflow)
        await client.join("room")
        for n in range(10):
            assert (await here.publish("room", n)).members == 1
        assert (client.pending, client.dropped) == (3, 7)
        await here.del_channel("room")
        assert (await data(client, 3), await exits(client)) == (kept, REMOVED)
        await client.close()
        assert here.stats().counters["mailbox_dropped"] == 7


@async_test
async def test_overflow_close_ends_all_memberships(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
        client = here.client("c", max_pending=2, overflow="close")
        for channel in ("room", "other"):
            await client.join(channel)
            await there.wait_for(channel, timeout=WAIT_S)
        for n in range(3):
            await there.publish("room", n)
        await until(lambda: client.closed)
        await until(lambda: not (there.count("room") or there.count("other")))
        assert (here.local_channels(), await data(client, 2)) == ((), [0, 1])
        with pytest.raises(ClosedError):
            await client.get()
        here.client("c")  # the id is free again
        assert here.stats().counters["mailbox_dropped"] == 1


@async_test
async def test_client_without_a_queue_gets_exits(kind: str) -> None:
    async with scopes(kind, 1) as [here]:
        tab = here.client("tab", max_pending=0)
        await tab.join("room")
        await here.publish("room", 1)
        await here.del_channel("room")
        assert await exits(tab) == REMOVED


@async_test
async def test_reads_and_waits_time_out(kind: str) -> None:
    async with scopes(kind, 1) as [here], await here.subscribe("room") as messages:
        client, began_at = here.client("c"), time.monotonic()
        with pytest.raises(TimeoutError, match=r"no message for client 'c' within 0\.02 s"):
            await client.get(timeout=0.02)
        assert time.monotonic() - began_at >= 0.02 - time.get_clock_info("monotonic").resolution
        with pytest.raises(TimeoutError):
            await client.get(timeout=0)
        with pytest.raises(TimeoutError, match="no message for client"):
            await messages.get(timeout=0.02)
        with pytest.raises(TimeoutError, match=r"0 members .* no other node was discovered"):
            await here.wait_for("empty", timeout=0.02)
        await client.join("room")
        await here.publish("room", 1)
        assert await data(client, 1) == await data(messages, 1) == [1]


@async_test
async def test_subscription_ends_with_its_last_membership(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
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


@async_test
async def test_client_and_subscription_close_at_the_end_of_their_block(kind: str) -> None:
    async with scopes(kind, 1) as [here]:
        async with here.client("ann") as ann, await here.subscribe("room", id="bob") as messages:
            await ann.join("room")
            assert ids(here.local_members("room")) == ["ann", "bob"]
        assert (ann.closed, messages.client.closed, here.local_members("room")) == (True, True, ())
        await messages.close()
        with pytest.raises(ClosedError):
            await messages.get(timeout=WAIT_S)


@async_test
async def test_closing_a_client_ends_its_memberships_without_an_exit(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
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
async def test_close_ends_waits_and_removes_members_from_peers(kind: str) -> None:
    async with scopes(kind, 2) as [here, there]:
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
        if "node" in kind:
            with pytest.raises(ClosedError):
                await client.get()
        else:
            assert [await exits(client)] == messages.exits == [Exit("room", "closed")]
        await until(lambda: not there.members("room", include_down=True))  # left, not down
