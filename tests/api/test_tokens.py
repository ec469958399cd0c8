"""Tokens and waiting for replication, on real nodes."""

import asyncio
import threading
import time
from functools import partial

import pytest

from crdtpubsub import ClosedError, ConfigError, Node, NotSeenError, SyncNode, Token
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message, nodes, until_raises


@async_test
async def test_join_with_wait_is_visible_everywhere_on_return() -> None:
    async with nodes(4) as all_of_them:
        for n in range(20):
            here = all_of_them[n % 4]
            ann = here.client()
            await ann.join("room", wait="all", timeout=WAIT_S)
            assert [node.count("room") for node in all_of_them] == [n + 1] * 4
            await ann.join("room", meta=n, wait="all", timeout=WAIT_S)
            for node in all_of_them:
                assert n in [member.meta for member in node.members("room")]
        some = all_of_them[0].client()
        await some.join("room", wait=2, timeout=WAIT_S)
        assert sum(node.count("room") == 21 for node in all_of_them) >= 3
        join = partial(some.join, "hall", wait=4, timeout=0.05)
        await until_raises(NotSeenError, r"1 more .*fewer peers are alive", join)
        assert all_of_them[0].count("hall") == 1  # it is a member all the same
        for wrong in (0, -1, 1.0, "some"):
            with pytest.raises(ConfigError, match="wait must be True, False, 'all'"):
                await some.join("lobby", wait=wrong)  # type: ignore[arg-type]
        assert all_of_them[0].count("lobby") == 0


@async_test
async def test_publish_after_met_reaches_all_nodes() -> None:
    """Without `met` its message goes to the nodes known so far, often none."""
    async with nodes(4) as all_of_them:
        clients = [node.client() for node in all_of_them]
        for client in clients:
            await client.join("room", wait="all", timeout=WAIT_S)
        for number in range(5):
            async with Node("tcp://127.0.0.1:*", seeds=[all_of_them[0].endpoint]) as script:
                began_at = time.monotonic()
                peers = await script.met(timeout=WAIT_S)
                if time.monotonic() - began_at >= 1:  # `met` waits only a second for a slow node
                    peers = await script.met(4, timeout=WAIT_S)
                assert {peer.node for peer in peers} == {node.id for node in all_of_them}
                assert (await script.publish("room", number, confirm=WAIT_S)).members == 4
        for client in clients:
            assert [(await message(client)).data for _ in range(5)] == [*range(5)]


@async_test
async def test_met_of_a_single_node_times_out() -> None:
    async with nodes(1) as [alone]:
        with pytest.raises(TimeoutError, match=r"no other node answered within 0\.05 s"):
            await alone.met(timeout=0.05)
        waiting = asyncio.create_task(alone.met())
        async with Node("tcp://127.0.0.1:*", seeds=[alone.endpoint]) as other:
            assert [peer.node for peer in await waiting] == [other.id]
            waiting = asyncio.create_task(other.met(2))
            await asyncio.sleep(0)
        with pytest.raises(ClosedError):
            await waiting


@async_test
async def test_synced_changes_are_on_every_live_peer() -> None:
    async with nodes(3) as [here, there, third]:
        clients = [here.client() for _ in range(20)]
        for n in range(30):
            for client in clients:
                await client.join("room", meta=n)
            for client in clients[: n % 20]:
                await client.leave("room")
            if n % 4 == 0:
                await here.del_channel("room")
            await here.synced(timeout=WAIT_S)
            mine = here.members("room")
            for node in (there, third):
                assert node.members("room") == mine
                assert [m.meta for m in node.members("room")] == [n] * len(mine)


@async_test
async def test_token_as_text_can_be_awaited_on_another_node() -> None:
    async with nodes(3) as [here, there, third]:
        for node in (here, there):
            await node.client("bob").join("room", wait="all", timeout=WAIT_S)
        assert await here.del_channel("room") == 2
        text = str(here.token())
        await there.synced(Token.parse(text), timeout=WAIT_S)
        assert [node.count("room") for node in (here, there, third)] == [0, 0, 0]
        stranger = Token.parse(text.replace(here.id, "ab" * 16))
        with pytest.raises(NotSeenError, match="the changes have not arrived") as refused:
            await there.synced(stranger, timeout=0.05)
        assert refused.value.missing[there.id][0] == "n1"
        assert isinstance(refused.value, TimeoutError)


@pytest.mark.slow
@async_test
async def test_publish_after_a_token_waits_and_brings_the_changes() -> None:
    async with nodes(3) as [here, there, third]:
        bob = third.client("bob")
        await bob.join("ears", wait="all", timeout=WAIT_S)
        ann = here.client("ann")
        for n in range(50):
            await ann.join(f"room{n}", meta=n)
            await there.publish("ears", n, after=here.token())
            received = await message(bob)
            assert received.data == n
            assert [member.meta for member in third.members(f"room{n}")] == [n]
        for n in range(50):
            await ann.leave(f"room{n}")
            receipt = await there.publish("ears", n, after=here.token(), confirm=WAIT_S)
            assert receipt.members == 1
            assert (await message(bob)).data == n
            assert third.count(f"room{n}") == 0
        many = [here.client() for _ in range(400)]
        for client in many:
            await client.join("crowd")
        await there.publish("ears", "crowd", after=here.token())
        assert (await message(bob)).data == "crowd"
        assert third.count("crowd") == 400


@async_test
async def test_single_node_has_no_peers_to_wait_for() -> None:
    async with nodes(1) as [node]:
        await node.client("ann").join("room", wait="all", timeout=0)
        await node.synced(timeout=0)
        assert await node.converged(timeout=0) == ()


def test_converged_ignores_scopes_that_close_meanwhile() -> None:
    with SyncNode("tcp://127.0.0.1:*") as here:
        for n in range(30):
            here.scope(f"lasting{n}")
        over = threading.Event()

        def sessions() -> None:
            while not over.is_set():
                here.scope("session").close()

        thread = threading.Thread(target=sessions)
        thread.start()
        try:
            for _ in range(100):
                assert here.converged(timeout=WAIT_S) == ()
        finally:
            over.set()
            thread.join()
