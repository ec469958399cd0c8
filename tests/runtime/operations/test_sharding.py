"""Sharded scopes with peers that stall, have no link, or send no marks."""

import asyncio

import pytest

from crdtpubsub import Config, NoMembersError, Outcome, QueueFullError, Scope, UnreachableError
from crdtpubsub._protocol.engine.sharding.state import ShardedState
from tests.contract.helpers import CHAT, same, sharded
from tests.support.coroutines import async_test
from tests.support.internals import cluster_of, core_of
from tests.support.nodes import WAIT_S, at_once, message, nodes, until, until_raises


@async_test
async def test_requests_and_queue_groups_find_their_members() -> None:
    async with sharded(3) as (here, *others):
        workers = []
        for n, scope in enumerate(others):
            worker = scope.client(f"worker {n}")
            await worker.join("work", queue="workers", wait="all", timeout=WAIT_S)
            workers.append(worker)
        with (
            core_of(others[0].node).lock,  # or the answers may arrive within the call
            pytest.raises(QueueFullError, match="try again, or use publish"),
        ):
            here.publish_nowait("work", 0)
        for number in range(10):
            receipt = await here.publish("work", number)
            assert (receipt.members, dict(receipt.groups)) == (1, {"workers": Outcome.QUEUED})
        assert here.publish_nowait("work", 10) == 1
        await here.node.flush()
        assert {worker.pending for worker in workers} <= {5, 6}
        assert sum(worker.pending for worker in workers) == 11
        asked = await others[0].client("answers").join("ask")
        assert asked is None

        async def answer() -> None:
            async with others[1].subscribe("questions") as questions:
                async for question in questions:
                    question.reply(question.data + 1)
                    return

        answering = asyncio.create_task(answer())
        await here.wait_for("questions", 1, timeout=WAIT_S)
        reply = await here.request("questions", 41, timeout=WAIT_S)
        assert reply.data == 42
        await answering
        with pytest.raises(NoMembersError):
            await here.request("nobody", 1, timeout=WAIT_S)


@async_test
async def test_removal_names_the_nodes_that_did_not_answer(monkeypatch) -> None:
    monkeypatch.setattr("crdtpubsub._protocol.waits.removal.LEARN_MAX_S", 0.1)
    monkeypatch.setattr("crdtpubsub._protocol.waits.removal.CONFIRM_MAX_S", 0.1)
    async with sharded(2) as (here, there):
        client = there.client("ann")
        await client.join("room", wait="all", timeout=WAIT_S)
        await here.wait_for("room", 1, timeout=WAIT_S)
        with core_of(there.node).lock, pytest.raises(UnreachableError, match="node 'n1'"):
            await here.leave("room", client.address)


@async_test
async def test_patterns_get_the_messages_of_all_nodes() -> None:
    async with sharded(3) as (here, there, _):
        engine = core_of(here.node).engine
        async with there.subscribe(pattern="orders.*") as orders:
            await there.synced(timeout=WAIT_S)
            confirmed = await here.publish("orders.new", 1, confirm=WAIT_S)
            assert confirmed.clients == {there.node.id: 1}
            await until(lambda: not engine.route(CHAT, "other").links)  # it knows them by name
            await here.publish("other", 2)
            assert (await here.publish("orders.old", 3)).members == 1
            got = [await orders.get(timeout=WAIT_S) for _ in range(2)]
            assert [(m.channel, m.data) for m in got] == [("orders.new", 1), ("orders.old", 3)]
        await until(lambda: not engine.route(CHAT, "orders.new").links)


def state(scope: Scope) -> ShardedState:
    (found,) = core_of(scope.node).engine.replication.sharded.values()
    return found


@pytest.mark.parametrize("owner_sharded", [True, False])
@async_test
async def test_first_publication_after_opening_reaches_queue_groups(owner_sharded: bool) -> None:
    async with nodes(2, config=Config(publish_wait_max_s=WAIT_S)) as (a, b):
        worker = b.scope(CHAT, sharded=owner_sharded).client("worker")
        await worker.join("work", queue="workers")
        await until(lambda: CHAT in cluster_of(core_of(a).engine).peers[b.id].info.scopes)
        with core_of(b).lock:  # no marks arrive before the publication starts
            publishing = asyncio.create_task(a.scope(CHAT, sharded=True).publish("work", 1))
            await asyncio.sleep(0)
        assert dict((await publishing).groups) == {"workers": Outcome.QUEUED}
        assert (await message(worker)).data == 1


@async_test
async def test_peer_without_marks_delays_plain_publications_only_once(monkeypatch) -> None:
    receive = ShardedState.gossip_in
    monkeypatch.setattr(ShardedState, "gossip_in", lambda *_: None)
    async with nodes(2, config=Config(publish_wait_max_s=0.5)) as (a, b):
        here, client = a.scope(CHAT, sharded=True), b.scope(CHAT, sharded=True).client("ann")
        await client.join("room")
        await until(lambda: b.id in state(here).interests.unknown)
        await here.publish("room", 0)
        for number in range(1, 10):
            at_once(here.publish(f"room {number}", number))
        assert not state(here).follows
        monkeypatch.setattr(ShardedState, "gossip_in", receive)
        assert (await message(client)).data == 0


@async_test
async def test_unlinked_owner_is_named_and_the_others_are_served(monkeypatch) -> None:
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
        monkeypatch.setattr("crdtpubsub._protocol.waits.removal.LEARN_MAX_S", 0.2)
        monkeypatch.setattr("crdtpubsub._protocol.waits.removal.CONFIRM_MAX_S", 0.2)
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
async def test_peer_with_too_many_marks_syncs_and_recovers() -> None:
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


@async_test
async def test_scope_object_keeps_no_state_per_channel() -> None:
    async with sharded(1) as (here,):
        await here.client("worker").join("work", queue="workers")
        await here.publish("work", 1)
        assert "work" in state(here).follows
        attributes = vars(here) | vars(here._sending.waiting.shard)
        tables = [name for name, value in attributes.items() if isinstance(value, dict) and value]
        assert tables == ["_routes"]  # the engine's cache, which has a limit
