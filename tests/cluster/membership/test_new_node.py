"""A node that has just started gives the same answers as an old one."""

import asyncio
import socket
import time
from contextlib import AsyncExitStack

import pytest

from crdtpubsub import ClosedError, Config, ConfigError, Node, SyncNode, WouldBlockError
from crdtpubsub._api.node import other_shared_nodes
from crdtpubsub.coordination import owner
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import Resources
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.net

LOOPBACK = "tcp://127.0.0.1:*"
STARTS = {
    "start": lambda options: Node(**options).start(),
    "shared": lambda options: Node.shared(**options),
}


@pytest.fixture(autouse=True)
def _own_shared_nodes():
    with other_shared_nodes():
        yield


@pytest.fixture
def silent_seed():
    """An endpoint that accepts connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("bind", [None, LOOPBACK], ids=["local discovery", "seeds"])
@pytest.mark.parametrize("start", STARTS.values(), ids=STARTS)
@async_test
async def test_first_answers_are_complete(start, bind):
    async with AsyncExitStack() as stack:
        options = {}
        for name in ("ann", "bob", "eve"):
            old = await stack.enter_async_context(Node(bind, **options))
            await stack.enter_async_context(old.subscribe("room", id=name))
            options = {"seeds": [old.endpoint]} if bind else {}
        await old.add_channel("lasting", outlives_node=True)
        new = await start(options)
        stack.push_async_callback(new.close)
        assert new.members("room") == old.members("room")
        assert new.count("room") == 3
        assert new.channels() == ("lasting", "room")
        assert owner(new, "room", "key") == owner(old, "room", "key")
        assert (await new.publish("room", 1)).members == 3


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


@async_test
async def test_skipping_the_wait_selects_no_other_shared_node():
    async with Node(LOOPBACK) as old, old.subscribe("room"):
        with io_thread_busy(old):
            publisher = await Node.shared(seeds=[old.endpoint], wait_for_peers=False)
            assert publisher.count("room") == 0
        assert await Node.shared(seeds=[old.endpoint]) is publisher
        assert publisher.count("room") == 1


@pytest.mark.parametrize("read", ["members", "count", "channels"])
@async_test
async def test_blocking_shared_returns_early_once_and_its_first_read_waits(read):
    async with Node(LOOPBACK) as old, old.subscribe("room"):
        with io_thread_busy(old):
            new = await asyncio.to_thread(SyncNode.shared, seeds=[old.endpoint])
            assert not new.peers()
            began_at = time.monotonic()
            SyncNode.shared(seeds=[old.endpoint])
            assert time.monotonic() - began_at < 1
            with pytest.raises(WouldBlockError, match=r"met\(0\)"):
                getattr(new, read)("room")
            reading = asyncio.create_task(asyncio.to_thread(getattr(new, read), "room"))
        assert await reading == getattr(old, read)("room")


@pytest.mark.parametrize("make", [Node, SyncNode, SyncNode.from_env, SyncNode.shared])
def test_wait_for_peers_must_be_a_bool(make):
    with pytest.raises(ConfigError, match="wait_for_peers must be"):
        make(wait_for_peers="no")
