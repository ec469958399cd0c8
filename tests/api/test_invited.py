"""`join(channel, member)` and `leave(channel, member)` of a client of another node."""

import asyncio

import pytest

from crdtpubsub import Address, ClosedError, ConfigError, Exit, Member, NodeId, UnreachableError
from tests.contract.helpers import ann_of
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_client_of_another_node_has_joined_when_the_call_returns() -> None:
    async with nodes(3) as (here, there, third):
        ann, member = await ann_of(there, here)
        await here.join("room", member, meta={"by": "here"})
        assert [(m.id, m.node, m.meta) for m in here.members("room")] == [
            ("ann", there.id, {"by": "here"})
        ]
        assert ann.channels == ("lobby", "room")
        await here.publish("room", "hello")
        assert (await message(ann)).data == "hello"
        await here.join("room", member)  # again: nothing changes
        assert here.members("room")[0].meta == {"by": "here"}
        await here.join("room", member, meta=2)
        assert here.members("room")[0].meta == 2
        await here.join("room", member, meta=2, wait="all", timeout=WAIT_S)
        assert [m.meta for m in third.members("room")] == [2]
        assert await here.leave("room", here.members("room")[0])
        assert await exits(ann) == Exit("room", "removed")
        await here.join("room", member, wait=2, timeout=WAIT_S)
        assert third.count("room") == there.count("room") == 1


@async_test
async def test_address_names_the_client_too() -> None:
    async with nodes(2) as (here, there):
        ann, bob = here.client("ann"), there.client("bob")
        both = [Address.parse(str(client.address)) for client in (ann, bob)]
        for address in both:
            await here.join("room", address, meta=address.client, wait="all", timeout=WAIT_S)
        assert {m.meta for m in there.members("room")} == {"ann", "bob"}
        assert await here.leave("room", both[1])
        assert await exits(bob) == Exit("room", "removed")
        assert not await here.leave("room", both[1])
        await here.join("hall", both[0])
        assert await here.leave_many([("room", both[0]), ("hall", both[0])]) == 2
        assert [await exits(ann) for _ in range(2)] == [
            Exit("room", "removed"),
            Exit("hall", "removed"),
        ]
        with pytest.raises(ConfigError, match="invalid member or address"):
            await here.join("room", Address(NodeId("here"), "ann"))


@async_test
async def test_inviting_node_sees_the_group_and_accepts_other_metadata() -> None:
    """An earlier push delays the membership, so that the owner's answer arrives before it."""
    async with nodes(2) as (here, there):
        ann, member = await ann_of(there, here)
        bob = there.client("bob")
        for n in range(5):
            await bob.join(f"pushed{n}")
            await here.join("lobby", member, queue=f"group{n}")
            assert here.members("lobby")[0].group == f"group{n}"
            await bob.join(f"also{n}")
            joining = asyncio.create_task(here.join(f"room{n}", member, meta="asked"))
            while f"room{n}" not in ann.channels:  # noqa: ASYNC110  (at once, before it is pushed)
                await asyncio.sleep(0)
            await ann.update(f"room{n}", meta="my own")
            async with asyncio.timeout(WAIT_S / 2):
                await joining


@async_test
async def test_local_client_can_be_invited_by_its_member() -> None:
    async with nodes(1) as (node,):
        ann = node.client("ann")
        await ann.join("lobby")
        await node.join("room", node.members("lobby")[0], meta=1)
        assert [m.meta for m in node.members("room")] == [1]
        with pytest.raises(ClosedError, match="no open client 'bob'"):
            await node.join("room", Member("lobby", "bob", node.id))
        await ann.close()
        with pytest.raises(ClosedError):
            await node.join("room", Member("lobby", "ann", node.id))


@async_test
async def test_inviting_an_absent_client_is_refused() -> None:
    async with nodes(2) as (here, there):
        ann, member = await ann_of(there, here)
        with pytest.raises(ClosedError, match="'bob' of node 'n1' is not an open client"):
            await here.join("room", Member("lobby", "bob", there.id))
        east = here.scope("east")
        with pytest.raises(ClosedError, match="of this scope"):
            await east.join("room", member)  # `there` has not opened it
        there.scope("east")
        with pytest.raises(ClosedError, match="of this scope"):
            await east.join("room", member)  # ann is of another one
        with pytest.raises(UnreachableError, match="no link; nothing was changed"):
            await here.join("room", Member("lobby", "ann", NodeId("ab" * 16)))
        with pytest.raises(ConfigError, match="client must be"):
            await here.join("room", "ann")  # type: ignore[arg-type]
        await ann.close()
        with pytest.raises(ClosedError, match="nothing was changed"):
            await here.join("room", member)
        assert not here.members("room")
        assert not there.members("room")
        assert there.stats().counters["invites_nobody"] == 4
        await there.close()
        await until(lambda: not here.peers())
        with pytest.raises(UnreachableError, match="nothing was changed"):
            await here.join("room", member)


@async_test
async def test_concurrent_invitations_join_once_each() -> None:
    async with nodes(2) as (here, there):
        ann, member = await ann_of(there, here)
        rooms = [f"room-{n}" for n in range(100)]
        await asyncio.gather(*(here.join(room, member) for room in rooms for _ in range(2)))
        assert [here.count(room) for room in rooms] == [1] * 100
        assert len(ann.channels) == 101
