"""Joining, updating and leaving through `Client`."""

from __future__ import annotations

import asyncio
import threading

import pytest

from crdtpubsub import Client, ClosedError, ConfigError, Exit, Node, SyncNode
from tests.api.helpers import WAIT_S, at_once, joined, message, nodes, until
from tests.coroutines import async_test
from tests.internals import mailbox_of, runtime_of


# A02 of Phoenix.PubSub
@async_test
async def test_count_follows_join_and_leave() -> None:
    async with Node() as node:
        assert node.count("room") == 0
        ann = await joined(node, "ann", "room")
        assert node.count("room") == 1
        assert await ann.leave("room")
        assert node.count("room") == 0


@async_test
async def test_client_closes_at_the_end_of_its_block() -> None:
    async with Node() as node:
        async with node.client("ann") as ann:
            await ann.join("room")
            assert node.count("room") == 1
        assert ann.closed
        assert node.count("room") == 0


def test_blocking_client_closes_at_the_end_of_its_block() -> None:
    with SyncNode() as node, node.client("ann") as ann:
        ann.join("room")
    assert ann.closed


# A06 of Phoenix.PubSub
@async_test
async def test_leaving_a_channel_not_joined_returns_false() -> None:
    async with Node() as node:
        assert not await node.client("ann").leave("room")


# T12 and T13 of Phoenix.Tracker
@async_test
async def test_update_without_membership_raises() -> None:
    """The update adds no member, also after another node removed the client."""
    async with nodes(2) as [here, there]:
        ann = here.client("ann")
        with pytest.raises(ConfigError, match="not a member of"):
            await ann.update("room", meta=1)
        await ann.join("room", meta={"a": 1, "b": 2})
        await there.wait_for("room", 1, timeout=WAIT_S)
        [member] = here.members("room")
        assert isinstance(member.meta, dict)
        await ann.update("room", meta={**member.meta, "a": 3})
        await until(lambda: there.members("room")[0].meta == {"a": 3, "b": 2})
        await ann.update("room", meta=None)
        await until(lambda: there.members("room")[0].meta is None)
        assert await there.del_channel("room") == 1
        assert await ann.get(timeout=WAIT_S) == Exit("room", "removed")
        with pytest.raises(ConfigError, match="not a member of"):
            await ann.update("room", meta=1)
        assert here.members("room") == ()


def test_update_concurrent_with_a_removal_adds_no_member() -> None:
    """A check before the lock is taken would add a client that was removed in between."""

    async def run() -> None:
        async with nodes(1) as [node]:
            ann = node.client("ann")
            for n in range(200):
                await ann.join("room")
                remover = threading.Thread(target=lambda: asyncio.run(_remove(node)))
                remover.start()
                try:
                    for m in range(3):
                        await ann.update("room", meta=[n, m])
                except ConfigError:
                    pass
                remover.join()
                assert node.members("room") == ()

    asyncio.run(run())


async def _remove(node: Node) -> None:
    await node.del_channel("room")


@async_test
async def test_join_overtaken_by_a_close_leaves_no_member() -> None:
    """Another thread closes the client between the check and the write."""
    async with Node() as node:
        client = node.client("alice")
        await client.join("room")
        runtime = runtime_of(node)
        mailbox = mailbox_of(client)
        await client.close()
        with pytest.raises(ClosedError):
            runtime.membership_writer.join("hall", mailbox)
        assert node.members("hall") == ()


@async_test
async def test_client_that_reuses_a_closing_id_stays_a_member() -> None:
    """Two threads close the old client; the slower one must not remove the new client."""
    async with nodes(1) as [node]:
        client = node.client("ann")
        await client.join("room")
        runtime, found = runtime_of(node), list[Client]()

        def and_then_the_other_was_quicker(client_id: str) -> tuple[str, ...]:
            at_once(client.close())
            found.append(node.client(client_id))
            at_once(found[0].join("room"))
            return ("room",)

        runtime.close_mailbox("ann", mailbox_of(client), and_then_the_other_was_quicker)
        assert [member.id for member in node.members("room")] == ["ann"]
        await node.publish("room", "hello")
        assert (await message(found[0])).data == "hello"
