"""A node changes the members of a second node, whose link to a third one is broken."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from crdtpubsub import Config, Node, Scope
from crdtpubsub.cli.demo.proxy import ProxyNetwork
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port

pytestmark = pytest.mark.net

NAMES = "caller", "owner", "third"
CONFIG = Config(
    suspicion_mult=100, forget_after_s=1e6, hello_interval_s=0.05, redial_interval_s=0.1
)


class OneBrokenLink(ProxyNetwork):
    broken = False

    def divided(self, one: str, other: str) -> bool:
        return self.broken and {one, other} == {"owner", "third"}


@asynccontextmanager
async def mixed_scopes(network: ProxyNetwork, full: str = "third") -> AsyncIterator[list[Scope]]:
    """Open a scope on three nodes behind proxies; only the node `full` holds all members."""
    async with AsyncExitStack() as stack:
        stack.push_async_callback(network.close)
        proxies = [await network.add(name) for name in NAMES]
        scopes = []
        for proxy in proxies:
            proxy.target_port = free_port()
            node = Node(
                f"tcp://127.0.0.1:{proxy.target_port}",
                advertise=proxy.endpoint,
                insecure=True,  # the proxies read the node ids
                seeds=[other.endpoint for other in proxies if other is not proxy],
                name=proxy.name,
                config=CONFIG,
                wait_for_peers=False,
            )
            network.knows(node.id, proxy.name)
            await stack.enter_async_context(node)
            scopes.append(node.scope("games", sharded=proxy.name != full))
        for scope in scopes:
            await scope.met(2, timeout=WAIT_S)
        yield scopes


async def assert_waits_for_third(wait: Callable[..., Awaitable[object]]) -> None:
    """On a busy machine, the first timeouts may also be due to the owner."""
    async with asyncio.timeout(WAIT_S):
        while True:
            with pytest.raises(TimeoutError) as raised:
                await wait(timeout=0.3)
            if "owner" not in str(raised.value):
                break
    assert "third" in str(raised.value)


@pytest.mark.parametrize("wait", ["converged", "synced"])
@async_test
async def test_sharded_node_waits_until_a_full_node_knows_its_removal(wait: str) -> None:
    network = OneBrokenLink()
    async with mixed_scopes(network) as (caller, owner, third):
        await owner.client("ann").join("room", wait="all", timeout=WAIT_S)
        network.broken = True
        await network.cut()
        assert await caller.del_channel("room") == 1
        await assert_waits_for_third(getattr(caller, wait))
        assert third.channels() == ("room",)
        network.broken = False
        await getattr(caller, wait)(timeout=WAIT_S)
        assert third.channels() == ()


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["converged", "synced"])
@pytest.mark.parametrize("full", ["caller", "none"])
@async_test
async def test_caller_waits_until_a_follower_knows_its_removal(full: str, wait: str) -> None:
    network = OneBrokenLink()
    async with mixed_scopes(network, full) as (caller, owner, third):
        await owner.client("ann").join("room", wait="all", timeout=WAIT_S)
        await third.wait_for("room", timeout=WAIT_S)
        network.broken = True
        await network.cut()
        assert await caller.del_channel("room") == 1
        await assert_waits_for_third(getattr(caller, wait))
        assert third.count("room") == 1
        network.broken = False
        await getattr(caller, wait)(timeout=WAIT_S)
        assert third.count("room") == 0


@pytest.mark.slow
@async_test
async def test_join_of_a_remote_client_waits_for_a_full_node() -> None:
    network = OneBrokenLink()
    async with mixed_scopes(network) as (caller, owner, third):
        address = owner.client("ann").address
        network.broken = True
        await network.cut()
        with pytest.raises(TimeoutError, match="third"):
            await caller.join("room", address, wait="all", timeout=2)
        network.broken = False
        await caller.join("room", address, wait="all", timeout=WAIT_S)
        assert third.channels() == ("room",)
