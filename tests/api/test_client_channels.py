"""The cost of closing a client depends only on the number of its own channels."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import pytest

from crdtpubsub import Client, Member, Node
from crdtpubsub.crdt.owner import Clients
from crdtpubsub.names import DEFAULT_SCOPE
from tests.api.helpers import at_once, exits, nodes, until
from tests.coroutines import async_test
from tests.internals import core_of, engine_of

pytestmark = pytest.mark.net

CHANNELS: Final = 10_000


class Watched(dict[str, Clients]):
    """A node's local channel table, which records lookups and full scans."""

    def __init__(self, channels: dict[str, Clients]) -> None:
        super().__init__(channels)
        self.looked_at: set[str] = set()
        self.walked = 0

    def __iter__(self) -> Iterator[str]:
        self.walked += 1
        return super().__iter__()

    def keys(self):  # type: ignore[no-untyped-def]
        self.walked += 1
        return super().keys()

    def values(self):  # type: ignore[no-untyped-def]
        self.walked += 1
        return super().values()

    def items(self):  # type: ignore[no-untyped-def]
        self.walked += 1
        return super().items()

    def get(self, channel, default=None):  # type: ignore[no-untyped-def]
        self.looked_at.add(channel)
        return super().get(channel, default)

    def __getitem__(self, channel: str) -> Clients:
        self.looked_at.add(channel)
        return super().__getitem__(channel)


def watched(node: Node) -> Watched:
    """Watch what happens to that node's channels from now on."""
    with core_of(node).lock:
        own = engine_of(node).set_of(DEFAULT_SCOPE)._owners[node.id]
        own.channels = channels = Watched(own.channels)
    return channels


async def in_many(node: Node) -> Client:
    """Return a client that is a member of many channels."""
    client = node.client("everywhere")
    for number in range(CHANNELS):
        at_once(client.join(f"channel-{number}"))
    return client


@async_test
async def test_closing_a_client_costs_as_much_as_its_channels() -> None:
    async with nodes(1) as (node,):
        everywhere = await in_many(node)
        client = node.client("here")
        await client.join("room")
        await client.join("channel-7")
        channels = watched(node)
        assert [*client.channels] == ["channel-7", "room"]
        await client.close()
        assert channels.looked_at <= {"channel-7", "room"}
        assert not channels.walked
        assert [m.id for m in node.members("channel-7")] == ["everywhere"]
        assert len(everywhere.channels) == CHANNELS


@async_test
async def test_closing_by_a_full_queue_costs_as_much_as_its_channels() -> None:
    async with nodes(1) as (node,):
        await in_many(node)
        client = node.client("slow", max_pending=1, overflow="close")
        await client.join("room")
        channels = watched(node)
        for _ in range(2):
            await node.publish("room", "news")
        await until(lambda: "slow" not in core_of(node).mailboxes)
        assert channels.looked_at <= {"room"}
        assert not channels.walked
        assert node.members("room") == ()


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
