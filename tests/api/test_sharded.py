"""The public API of scopes opened with `sharded=True`, on real nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from time import monotonic
from typing import Any

import pytest

from crdtpubsub import (
    Change,
    ClosedError,
    Config,
    ConfigError,
    Exit,
    InvalidNameError,
    NoMembersError,
    Outcome,
    QueueFullError,
    Scope,
    Snapshot,
    SyncNode,
    UnreachableError,
)
from crdtpubsub.engine.sharding.state import ShardedState
from tests.api.helpers import WAIT_S, message, nodes, until
from tests.coroutines import async_test
from tests.internals import cluster_of, core_of

CHAT = "chat"

Call = tuple[Callable[..., Awaitable[object]], tuple[Any, ...], dict[str, Any]]
"""What is called, and its arguments."""


@asynccontextmanager
async def sharded(count: int, full: int = 0) -> AsyncIterator[list[Scope]]:
    """Open one scope on `count` nodes; the last `full` of them hold all members."""
    async with nodes(count) as some:
        scopes = [
            node.scope(CHAT, sharded=True if number < count - full else None)
            for number, node in enumerate(some)
        ]
        await some[0].converged(timeout=WAIT_S)
        yield scopes


async def same(scope: Scope) -> None:
    """Wait until all nodes know the marks of all others."""
    for node in (scope, scope.node):
        await node.converged(timeout=WAIT_S)


@async_test
async def test_messages_reach_members_on_all_nodes() -> None:
    async with sharded(4, full=1) as scopes:
        clients = [scope.client(f"client {n}") for n, scope in enumerate(scopes)]
        for client in clients[1:]:
            await client.join("room", wait="all", timeout=WAIT_S)
        for sender in scopes:
            receipt = await sender.publish("room", sender.node.name)
            assert receipt.members == 3
            confirmed = (await sender.publish("room", "sure", confirm=WAIT_S)).check()
            assert (confirmed.members, confirmed.complete) == (3, True)
        for client in clients[1:]:
            got = [(await message(client)).data for _ in range(8)]
            assert sorted(got) == ["n0", "n1", "n2", "n3", *["sure"] * 4]
        assert await scopes[0].publish("nobody", 1, confirm=WAIT_S) == await scopes[3].publish(
            "nobody", 1
        )
        with pytest.raises(NoMembersError):
            (await scopes[0].publish("nobody", 1, confirm=WAIT_S)).check()


@async_test
async def test_each_node_chooses_and_a_contradiction_is_refused() -> None:
    async with nodes(1) as (node,):
        chat = node.scope(CHAT, sharded=True)
        assert type(node.scope(CHAT)) is type(chat) is type(node.scope(CHAT, sharded=True))
        with pytest.raises(ConfigError, match="'chat' is sharded; close it first"):
            node.scope(CHAT, sharded=False)
        node.scope("games")
        with pytest.raises(ConfigError, match="'games' is not sharded; close it first"):
            node.scope("games", sharded=True)
        with pytest.raises(ConfigError, match="sharded must be"):
            node.scope("other", sharded="yes")  # type: ignore[arg-type]
        await chat.close()
        with pytest.raises(ClosedError):
            chat.local_channels()
        assert node.scope(CHAT).channels() == ()


@async_test
async def test_members_of_others_are_known_in_followed_channels_only() -> None:
    async with sharded(3, full=1) as (here, there, full):
        mine = here.client("mine")
        await mine.join("room")
        await there.client("theirs").join("room", meta={"x": 1})
        await full.client("third").join("room")
        assert [member.id for member in here.local_members("room")] == ["mine"]
        assert here.local_channels() == mine.channels == ("room",)
        for read in (here.members, here.count):
            with pytest.raises(ConfigError, match=r"wait_for\('room', 0\).*scope\.watch"):
                read("room")
        for refused in (here.channels, here.watch, lambda: here.watch(prefix="ro")):
            with pytest.raises(ConfigError, match="'chat' is sharded"):
                refused()
        with pytest.raises(ConfigError, match="replace must be False"):
            here.client("mine", replace=True)
        members = await here.wait_for("room", 3, timeout=WAIT_S)
        assert {member.id: member.meta for member in members} == {
            "mine": None,
            "theirs": {"x": 1},
            "third": None,
        }
        assert (here.members("room"), here.count("room")) == (members, 3)
        assert here.members("room") is here.members("room")
        await there.client("later").join("room")
        await until(lambda: here.count("room") == 4)
        assert len(here.members("room")) == 4
        assert await here.wait_for("nobody", 0, timeout=WAIT_S) == ()
        with pytest.raises(TimeoutError, match="has 0 members"):
            await here.wait_for("nobody", timeout=0.05)


@async_test
async def test_watch_yields_all_members_and_then_changes() -> None:
    async with sharded(3) as (here, there, third):
        clients = [there.client(f"client {n}") for n in range(50)]
        await there.join_many(("room", client) for client in clients)
        await there.synced(timeout=WAIT_S)
        watch = here.watch("room")
        first = await anext(watch)
        assert isinstance(first, Snapshot)
        assert len(first.members) == 50
        new = third.client("new")
        await new.join("room")
        change = await anext(watch)
        assert isinstance(change, Change)
        assert [member.id for member in change.joined] == ["new"]
        await clients[7].leave("room")
        change = await anext(watch)
        assert isinstance(change, Change)
        assert [member.id for member in change.left] == ["client 7"]
        await third.node.close()
        change = await anext(watch)
        assert isinstance(change, Change)
        assert [member.id for member in change.left] == ["new"]
        assert here.count("room") == 49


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
async def test_members_of_other_nodes_are_removed_by_their_nodes() -> None:
    async with sharded(4, full=1) as (here, there, third, full):
        clients = [scope.client("ann") for scope in (here, there, third, full)]
        for client in clients:
            await client.join("room", wait="all", timeout=WAIT_S)
        assert await here.leave("room", clients[1].address)
        assert await clients[1].get(timeout=WAIT_S) == Exit("room", "removed")
        assert not await here.leave("room", clients[1].address)
        await clients[1].join("room", wait="all", timeout=WAIT_S)
        assert await here.leave_many([("room", clients[1].address), ("room", clients[0])]) == 2
        assert await clients[1].get(timeout=WAIT_S) == Exit("room", "removed")
        await clients[0].join("room")
        await clients[1].join("room", wait="all", timeout=WAIT_S)
        assert await here.del_channel("room") == 4
        for client in clients:
            assert await client.get(timeout=WAIT_S) == Exit("room", "removed")
            assert client.pending == 0
        await here.join("room", clients[2].address, timeout=WAIT_S)
        assert clients[2].channels == ("room",)
        # A full node ends members everywhere, too.
        await full.wait_for("room", 1, timeout=WAIT_S)
        assert await full.del_channel("room") == 1
        assert await clients[2].get(timeout=WAIT_S) == Exit("room", "removed")


@async_test
async def test_removal_names_the_nodes_that_did_not_answer(monkeypatch) -> None:
    monkeypatch.setattr("crdtpubsub.api.sharded._ANSWER_S", 0.1)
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


@async_test
async def test_tokens_tell_that_a_member_can_be_reached() -> None:
    async with sharded(3) as (here, there, third):
        for number in range(20):
            client = there.client(f"client {number}")
            await client.join("room")
            token = there.token()
            receipt = await third.publish("room", number, after=token)
            assert receipt.members == 1
            assert (await message(client)).data == number
            await client.close()
        await here.synced(timeout=WAIT_S)
        await same(here)


def test_blocking_scopes_can_be_sharded() -> None:
    with SyncNode("tcp://127.0.0.1:*") as a, SyncNode(seeds=[a.endpoint]) as b:
        here, there = a.scope(CHAT, sharded=True), b.scope(CHAT, sharded=True)
        there.join("room", there.client("ann"))
        assert [member.id for member in here.wait_for("room", timeout=WAIT_S)] == ["ann"]
        watch = here.watch("room")
        assert [member.id for member in next(watch).members] == ["ann"]
        watch.close()
        assert here.publish("room", 1, confirm=WAIT_S).members == 1


@async_test
async def test_wrong_arguments_are_refused_as_in_any_scope() -> None:
    wrong: Any = ["room"]
    async with nodes(1) as (node,):
        for scope in (node.scope("games"), node.scope(CHAT, sharded=True)):
            calls: list[
                tuple[Callable[..., Awaitable[object]], tuple[Any, ...], dict[str, Any]]
            ] = [
                (scope.publish, (wrong, 1), {}),
                (scope.publish, ("room", 1), {"confirm": "soon"}),
                (scope.wait_for, (wrong,), {}),
                (scope.wait_for, ("room",), {"timeout": "soon"}),
                (scope.request, (wrong, 1), {"timeout": 1}),
                (scope.leave, ("room", wrong), {}),
                (scope.leave_many, (5,), {}),
                (scope.leave_many, ([wrong],), {}),
                (scope.leave_many, ([("room", wrong)],), {}),
                (scope.del_channel, (wrong,), {}),
                (scope.join, ("room", wrong), {}),
            ]
            for call, given, named in calls:
                with pytest.raises((ConfigError, InvalidNameError)):
                    await call(*given, **named)
            with pytest.raises(InvalidNameError):
                scope.publish_nowait(wrong, 1)
            with pytest.raises(InvalidNameError):
                scope.watch(wrong)
            with pytest.raises(InvalidNameError):
                scope.members(wrong)
            with pytest.raises(InvalidNameError):
                scope.local_members(wrong)


def state(scope: Scope) -> ShardedState:
    (found,) = core_of(scope.node).engine._replication.sharded.values()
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
    monkeypatch.setattr(ShardedState, "gossip_in", lambda *_: None)
    async with nodes(2, config=Config(publish_wait_max_s=0.5)) as (a, b):
        here, client = a.scope(CHAT, sharded=True), b.scope(CHAT, sharded=True).client("ann")
        await client.join("room")
        await until(lambda: b.id in state(here).interests.unknown)
        here.publish_nowait("room", 1)
        began_at = monotonic()
        for number in range(10):
            await here.publish(f"room {number}", number)
        assert monotonic() - began_at < 3.0
        assert not state(here).follows
        assert (await message(client)).data == 1


@async_test
async def test_unlinked_owner_is_named_and_the_others_are_served(monkeypatch) -> None:
    monkeypatch.setattr("crdtpubsub.api.sharded._ANSWER_S", 0.5)
    async with sharded(3) as (here, there, third):
        ann, bob, cid = there.client("ann"), there.client("bob"), third.client("cid")
        for client in (ann, bob, cid):
            await client.join("room", wait="all", timeout=WAIT_S)
        cluster = cluster_of(core_of(here.node).engine)
        link_of = cluster.link_of
        monkeypatch.setattr(
            cluster, "link_of", lambda x: None if x == third.node.id else link_of(x)
        )
        assert await here.leave("room", bob.address)
        asking = asyncio.create_task(here.request("room", 1, timeout=WAIT_S))
        (await message(ann)).reply(2)
        assert (await asking).data == 2
        with pytest.raises(TimeoutError, match=r"no answer from node 'n2'$"):
            await here.wait_for("room", 0, timeout=0.05)
        with pytest.raises(UnreachableError, match=r"no answer from node 'n2'$"):
            await here.leave("room", cid.address)
        with pytest.raises(UnreachableError, match=r"no answer from node 'n2'$"):
            await here.del_channel("room")
        assert (ann.channels, cid.channels) == ((), ("room",))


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
        tables = [name for name, value in vars(here).items() if isinstance(value, dict) and value]
        assert tables == ["_routes"]  # the engine's cache, which has a limit
