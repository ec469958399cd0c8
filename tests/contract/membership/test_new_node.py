"""A node that has just started gives the same answers as an old one."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import ClosedError, Config, Node, SyncNode, WouldBlockError
from crdtpubsub.coordination import owner
from tests.contract.membership.helpers import started
from tests.contract.setups import BROKERS, also_on, only_on
from tests.contract.watching import ids, read
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import WAIT_S, Resources, joined, message, nodes, until

pytestmark = pytest.mark.net

LOOPBACK = "tcp://127.0.0.1:*"


own_shared_nodes = pytest.mark.usefixtures("crdtpubsub_cluster")


async def assert_same_answers(new, old):
    assert new.members("room") == old.members("room")
    assert new.count("room") == 3
    assert new.channels() == ("lasting", "room")
    assert owner(new, "room", "key") == owner(old, "room", "key")
    assert (await new.publish("room", 1)).members == 3


@asynccontextmanager
async def occupied(scopes):
    """Yield the last of the scopes, once each has a member."""
    async with scopes as opened:
        for scope in opened:
            await joined(scope, "ann", "room")
        await opened[0].add_channel("lasting", outlives_node=True)
        yield opened[-1]


# P12 of Erlang's pg
@only_on("mesh", "local", *BROKERS, reason="it is about the node's own scope, and `start`")
@also_on("local")
@async_test
async def test_first_answers_are_complete(setup):
    async with occupied(setup.scopes(3)) as old, setup.node(old) as new:
        await assert_same_answers(new, old)


@async_test
async def test_start_ends_beside_a_node_with_more_members_than_it_accepts():
    async with Node(LOOPBACK) as old:
        await old.join_many([("room", old.client()) for _ in range(20)])
        new = Node(seeds=[old.endpoint], config=Config(owner_members_max=10))
        async with asyncio.timeout(WAIT_S), new:
            assert [peer.node for peer in new.peers()] == [old.id]


@async_test
async def test_cancelled_start_leaves_nothing_running(silent_seed):
    before = Resources()
    node = Node(seeds=[silent_seed])
    starting = asyncio.create_task(node.start())
    await until(lambda: node.endpoint)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert not node.healthy
    await until(before.no_new_threads)


@async_test
async def test_close_ends_a_start_that_waits(silent_seed):
    node = Node(seeds=[silent_seed])
    starting = asyncio.create_task(node.start())
    await until(lambda: node.endpoint)
    await node.close()
    with pytest.raises(ClosedError, match="was closed while it started"):
        await starting


@pytest.mark.parametrize("read", ["members", "count", "channels"])
@own_shared_nodes
@async_test
async def test_blocking_shared_returns_early_once_and_its_first_read_waits(read):
    async with Node(LOOPBACK) as old, old.subscribe("room"):
        with io_thread_busy(old):
            new = await asyncio.to_thread(SyncNode.shared, seeds=[old.endpoint])
            assert not new.peers()
            SyncNode.shared(seeds=[old.endpoint])  # had it waited, the read would not have to
            with pytest.raises(WouldBlockError, match=r"met\(0\)"):
                getattr(new, read)("room")
            reading = asyncio.create_task(asyncio.to_thread(getattr(new, read), "room"))
        assert await reading == getattr(old, read)("room")


# ---------------------------------------------------------------- met


@async_test
async def test_publish_after_met_reaches_all_nodes(setup):
    async with setup.scopes(3) as scopes:
        clients = [await joined(scope, "ann", "room") for scope in scopes]
        for number in range(2):
            async with setup.node(scopes[1], wait_for_peers=False) as script:
                peers = await script.met(timeout=WAIT_S)
                assert {peer.node for peer in peers} == {scope.node.id for scope in scopes}
                receipt = await setup.scope(script).publish("room", number, confirm=WAIT_S)
                assert receipt.members == 3
            assert [(await message(client)).data for client in clients] == [number] * 3


@async_test
async def test_met_of_a_single_node_times_out():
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


# ---------------------------------------------------------------- the first item of a watch


# N03 of delta_crdt_ex
@also_on("blocking")
@async_test
async def test_first_snapshot_has_the_members_of_all_nodes(setup):
    async with setup.scopes(2) as scopes:
        for scope, user in zip(scopes, ("ann", "bob"), strict=True):
            await joined(scope, user, "room")
            await joined(scope.node.scope("later"), user.upper(), "room")
        async with setup.node(*scopes, wait_for_peers=False) as new:
            first = await read(setup.scope(new).watch("room", grace_s=5))
            assert sorted(ids(first.members)) == ["ann", "bob"]
            first = await read(new.scope("later").watch("room"))
            assert sorted(ids(first.members)) == ["ANN", "BOB"]


@async_test
async def test_timeout_or_close_ends_the_wait_for_the_first_item(silent_seed):
    async with Node(LOOPBACK, seeds=[silent_seed], wait_for_peers=False) as node:
        for watch in (node.watch(), node.watch_channels()):
            with pytest.raises(TimeoutError, match="still waiting for the other nodes"):
                await watch.get(timeout=0.01)
        reading = await started(anext(node.watch("room"), "ended"))
    assert await reading == "ended"
