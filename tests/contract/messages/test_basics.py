"""A message reaches each member once, and the receipt reports the outcome."""

import time

import pytest

from crdtpubsub import Address, ClosedError, ConfigError, Exit, Member, NodeId, Outcome, Receipt
from tests.contract.setups import BROKERS, ON_REQUEST, SETUPS, also_on, not_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, joined, message, nothing_before, until

pytestmark = [pytest.mark.net, also_on(*SETUPS, *ON_REQUEST)]

REMOVED = Exit("room", "removed")

one_node = not_on("local", *BROKERS, reason="a single node uses no transport")


async def data(reader, count):
    return [(await message(reader)).data for _ in range(count)]


# B01 and B02 of Phoenix.PubSub
@async_test
async def test_publish_reaches_all_members(setup):
    async with setup.scopes(3) as [a, b, c]:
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
async def test_headers_arrive_with_the_message(setup):
    async with setup.scopes(2) as [here, there]:
        ann = await joined(there, "ann", "room", "hall")
        for channel in ("room", "hall"):
            await here.publish(channel, 1, headers={"in": channel})
        for channel in ("room", "hall"):
            got = await message(ann)
            assert (got.channel, dict(got.headers)) == (channel, {"in": channel})


# A03 to A05, A09 and A10 of Phoenix.PubSub
@async_test
async def test_excluded_member_gets_no_message(setup):
    async with setup.scopes(2) as [here, there]:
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
async def test_send_reaches_one_client(setup, confirm):
    async with setup.scopes(2) as [here, there]:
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
async def test_confirmed_publish_counts_the_clients_of_each_owner(setup):
    async with setup.scopes(3) as [a, b, c]:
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
async def test_confirmed_message_to_a_full_queue_is_refused(setup):
    async with setup.scopes(2) as [here, there]:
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
async def test_each_queue_group_gets_a_message_once(setup):
    async with setup.scopes(2) as [here, there]:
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
async def test_pattern_receives_the_channels_that_match(setup):
    async with setup.scopes(2) as [here, there]:
        async with await there.subscribe("orders.new", "news", pattern="orders.*") as orders:
            assert "'orders.*'" in repr(orders.blocking if "blocking" in setup.name else orders)
            await there.synced(timeout=WAIT_S)
            for channel in ("orders.new", "orders.eu.paid", "order.new", "news", "orders."):
                await here.publish(channel, channel)
            matching = ["orders.new", "orders.eu.paid", "news", "orders."]
            got = [await message(orders) for _ in matching]
            assert [item.data for item in got] == [item.channel for item in got] == matching
            assert there.local_channels() == ("news", "orders.new"), "a pattern is no channel"
            assert await here.wait_for("orders.eu.paid", 0, timeout=WAIT_S) == ()
        await until(lambda: here.publish_nowait("orders.old", 1) == 0)


@pytest.mark.parametrize(
    ("overflow", "kept"), [("drop_oldest", [7, 8, 9]), ("drop_newest", [0, 1, 2])]
)
@one_node
@async_test
async def test_full_queue_drops_by_its_policy(setup, overflow, kept):
    async with setup.scopes(1) as [here]:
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
async def test_overflow_close_ends_all_memberships(setup):
    async with setup.scopes(2) as [here, there]:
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


@one_node
@async_test
async def test_client_without_a_queue_gets_exits(setup):
    async with setup.scopes(1) as [here]:
        tab = here.client("tab", max_pending=0)
        await tab.join("room")
        await here.publish("room", 1)
        await here.del_channel("room")
        assert await exits(tab) == REMOVED


@one_node
@async_test
async def test_reads_and_waits_time_out(setup):
    async with setup.scopes(1) as [here], await here.subscribe("room") as messages:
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
