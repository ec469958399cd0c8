"""The public API of scopes opened with `sharded=True`, on real nodes."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from crdtpubsub import (
    Address,
    ClosedError,
    ConfigError,
    Exit,
    InvalidNameError,
    Member,
    NoMembersError,
    Outcome,
)
from tests.contract.helpers import CHAT, same, sharded
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message, nodes, until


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
        with pytest.raises(ConfigError, match="sharded must"):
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
        await until(lambda: not full.members("room"))  # or it could end the old membership below
        await here.join("room", clients[2].address, timeout=WAIT_S)
        assert clients[2].channels == ("room",)
        # A full node ends members everywhere, too.
        await full.wait_for("room", 1, timeout=WAIT_S)
        assert await full.del_channel("room") == 1
        assert await clients[2].get(timeout=WAIT_S) == Exit("room", "removed")


@async_test
async def test_follower_knows_each_change_that_was_waited_for() -> None:
    async with sharded(2) as (here, there):
        for channel in map(str, range(10)):
            await there.wait_for(channel, 0, timeout=WAIT_S)
            async with here.client() as worker:
                await worker.join(channel, queue="workers", wait="all", timeout=WAIT_S)
                assert there.count(channel) == there.publish_nowait(channel, 1) == 1
                await worker.update(channel, meta=2)
                await here.synced(timeout=WAIT_S)
                assert there.members(channel)[0].meta == 2
            await here.synced(timeout=WAIT_S)
            assert there.count(channel) == 0


@pytest.mark.parametrize("members", [0, 1])
@async_test
async def test_del_channel_ends_the_add_channel_of_another_node(members: int) -> None:
    async with sharded(3, full=1) as (here, there, full):
        await there.add_channel("room")
        await there.join_many([("room", there.client()) for _ in range(members)])
        await there.synced(timeout=WAIT_S)
        assert await here.del_channel("room") == members
        assert there.local_channels() == ()
        await here.synced(timeout=WAIT_S)
        assert full.channels() == ()


@pytest.mark.parametrize("full", [0, 1, 2])
@async_test
async def test_pattern_is_no_member_of_the_channel_of_that_name(full: int) -> None:
    async with sharded(2, full=full) as scopes:
        subscriptions = [await scope.subscribe(pattern="room.*", id="ann") for scope in scopes]
        for ender, other in (scopes, scopes[::-1]):
            await other.client().join("room.*", wait="all", timeout=WAIT_S)
            assert await ender.del_channel("room.*") == 1
            assert not await ender.leave("room.*", Address(other.node.id, "ann"))
            for scope in scopes:
                stale = Member("room.*", "ann", scope.node.id)
                assert (await ender.send(stale, 1, confirm=WAIT_S)).members == 0
            await ender.synced(timeout=WAIT_S)
        for subscription in subscriptions:
            assert (subscription.client.channels, subscription.client.pending) == (("room.*",), 0)
            with pytest.raises(ConfigError, match="cannot join a channel of the same name"):
                await subscription.client.join("room.*")
            await subscription.close()


@async_test
async def test_confirmed_publication_after_a_token_reaches_the_new_queue_group() -> None:
    async with sharded(2) as (here, there):
        for channel in map(str, range(10)):
            await there.client().join(channel, queue="workers")
            receipt = await here.publish(channel, 1, after=there.token(), confirm=WAIT_S)
            assert dict(receipt.groups) == {"workers": Outcome.DELIVERED}


@async_test
async def test_publish_after_a_token_reaches_the_new_member() -> None:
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
