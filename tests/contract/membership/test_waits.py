"""`join(wait=...)`, `synced` and `converged` return once the peers list the earlier changes."""

import asyncio
import threading
from contextlib import asynccontextmanager
from functools import partial

import pytest

from crdtpubsub import ConfigError, NotSeenError, SyncNode
from tests.contract.membership.helpers import follow
from tests.support.coroutines import async_test
from tests.support.gaps import RELINKING
from tests.support.membership_faults import behind_proxies
from tests.support.nodes import WAIT_S, joined, until, until_raises

pytestmark = pytest.mark.net


@async_test
async def test_join_with_wait_is_visible_everywhere_on_return(setup):
    async with setup.scopes(4) as scopes:
        await follow("room", *scopes)
        await follow("hall", scopes[0])
        for n in range(8):
            here = scopes[n % 4]
            ann = here.client()
            await ann.join("room", wait="all", timeout=WAIT_S)
            assert [node.count("room") for node in scopes] == [n + 1] * 4
            await ann.join("room", meta=n, wait="all", timeout=WAIT_S)
            for node in scopes:
                assert n in [member.meta for member in node.members("room")]
        some = scopes[0].client()
        await some.join("room", wait=2, timeout=WAIT_S)
        assert sum(node.count("room") == 9 for node in scopes) >= 3
        join = partial(some.join, "hall", wait=4, timeout=0.05)
        await until_raises(NotSeenError, r"1 more .*fewer peers are alive", join)
        assert scopes[0].count("hall") == 1  # it is a member all the same
        for wrong in (0, -1, 1.0, "some"):
            with pytest.raises(ConfigError, match="wait must be True, False, 'all'"):
                await some.join("lobby", wait=wrong)
        assert some.channels == ("hall", "room")


def test_converged_ignores_scopes_that_close_meanwhile():
    with SyncNode("tcp://127.0.0.1:*") as here:
        for n in range(30):
            here.scope(f"lasting{n}")
        over = threading.Event()

        def sessions():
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


# ---------------------------------------------------------------- a broken link


@asynccontextmanager
async def mixed_scopes(full):
    """Open a scope on three nodes behind proxies. Only the node `full` holds all members."""
    async with behind_proxies("caller", "owner", "third", config=RELINKING) as (network, trio):
        scopes = [node.scope("games", sharded=node.name != full) for node in trio]
        for scope in scopes:
            await scope.converged(timeout=WAIT_S)
        yield network, scopes


@async_test
async def test_peer_without_a_link_is_named_with_the_reason():
    async with behind_proxies("here", "there", "third") as (network, [here, there, _]):
        await network.split([here], [there])
        await until(lambda: not all(peer.linked for peer in here.peers()))
        with pytest.raises(NotSeenError, match=r"there \(alive, but not connected") as raised:
            await here.synced(timeout=0)
        assert there.id in raised.value.missing
        assert [peer.name for peer in await here.converged(timeout=WAIT_S)] == ["there"]


@pytest.mark.slow
@pytest.mark.parametrize("full", ["third", "caller", None])
@async_test
async def test_caller_waits_until_a_third_node_knows_its_removal(full):
    """The third node learns of the removal only from the owner."""
    async with mixed_scopes(full) as (network, [caller, owner, third]):
        await joined(owner, "ann", "room")
        await third.wait_for("room", timeout=WAIT_S)
        await network.split([owner.node], [third.node])
        assert await caller.del_channel("room") == 1
        for wait in (caller.converged, caller.synced):
            # On a busy machine, the first timeouts may also be due to the owner.
            await until_raises(TimeoutError, "^(?!.*owner).*third", partial(wait, timeout=0.3))
        assert third.count("room") == 1
        network.heal()

        async def count_after(wait):
            await wait(timeout=WAIT_S)
            return third.count("room")

        assert await asyncio.gather(*map(count_after, (caller.converged, caller.synced))) == [0, 0]
