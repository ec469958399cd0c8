"""`Client.channels` follows every change of the client's memberships."""

import pytest

from crdtpubsub import Member, Node
from tests.support.coroutines import async_test
from tests.support.nodes import exits, nodes

pytestmark = pytest.mark.net


@async_test
async def test_client_channels_follow_joins_and_leaves_of_any_origin() -> None:
    async with nodes(2) as (node, other):
        client, next_door = node.client("ann"), node.client("bob")
        await client.join("mine")
        await next_door.join("next door")
        (ann,) = await other.wait_for("mine", 1, timeout=10.0)
        await other.join("invited", ann)
        assert [*client.channels] == ["invited", "mine"]
        await other.leave("invited", Member("invited", "ann", node.id))
        assert (await exits(client)).channel == "invited"
        assert [*client.channels] == ["mine"]
        await client.update("mine", meta=1)
        await client.leave("mine")
        assert not client.channels
        await client.join("mine")
        await node.del_channel("mine")
        assert not client.channels
        assert [*next_door.channels] == ["next door"]


@async_test
async def test_closing_a_scope_clears_the_channels_of_its_clients() -> None:
    async with nodes(1) as (node,):
        scope = node.scope("games")
        player, client = scope.client("player"), node.client("client")
        await player.join("chess")
        await client.join("room")
        await scope.close()
        assert not player.channels
        assert [*client.channels] == ["room"]
        again = node.scope("games")
        await player.join("go")
        assert [*player.channels] == ["go"]
        await player.close()
        assert again.members("go") == ()


@async_test
async def test_closed_client_does_not_report_the_channels_of_its_successor() -> None:
    async with Node() as node:
        old = node.client("ann")
        await old.close()
        new = node.client("ann")
        await new.join("room")
        assert (old.channels, new.channels) == ((), ("room",))
