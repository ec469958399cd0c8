"""The ways to connect nodes and to call them. A guarantee must hold in each.

    @async_test
    async def test_message_reaches_another_node(setup):
        async with setup.scopes(2) as [here, there], await there.subscribe("room") as messages:
            await here.publish("room", "hello")
            assert (await messages.get(timeout=WAIT_S)).data == "hello"

A test with the fixture `setup` runs on the mesh, and on one other setup that its name selects. The
nightly run uses all setups. `also_on` adds some to the daily run; `not_on` and `only_on` exclude
those to which the test does not apply.
"""

import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final

import pytest

from tests.support.adapters import create_node, unwrap
from tests.support.internals import is_learning
from tests.support.nodes import WAIT_S, until, until_piped

SETUPS: Final = ("mesh", "local", "redis", "nats", "sharded", "blocking")
"""TCP with seeds, local discovery, two brokers, and on a mesh a sharded scope and `SyncNode`."""
ON_REQUEST: Final = ("named scope", "blocking sharded")
"""These differ only in the class that forwards a call. A test gets them from `also_on` alone."""
BROKERS: Final = ("redis", "nats")


def also_on(*setups: str) -> pytest.MarkDecorator:
    return pytest.mark.also_on(*setups)


def not_on(*setups: str, reason: str) -> pytest.MarkDecorator:
    return pytest.mark.not_on(*setups, reason=reason)


def only_on(*setups: str, reason: str) -> pytest.MarkDecorator:
    return not_on(*[name for name in SETUPS if name not in setups], reason=reason)


@dataclass(frozen=True)
class Setup:
    """Creates nodes, with the default settings unless the test passes others.

    All nodes have the asyncio interface: the calls of a blocking one run in threads.
    """

    name: str
    broker_url: str | None = None

    def node(self, *running: Any, **options: Any) -> Any:
        """Return a node for `async with`, which will find the `running` nodes or scopes."""
        if self.broker_url:
            address = {"bind": None, "broker": self.broker_url}
        elif self.name == "local":
            address = {"bind": None}
        else:
            address = {"seeds": [scope.node.endpoint for scope in running[:1]]}
        return create_node(self.name, **address | options)

    def scope(self, node: Any) -> Any:
        """Return the scope in which a test works. A node is its own default scope."""
        if "sharded" in self.name or self.name == "named scope":
            return node.scope("games", sharded="sharded" in self.name)
        return node

    @asynccontextmanager
    async def scopes(self, count: int, **options: Any) -> AsyncIterator[list[Any]]:
        """Start nodes `n0`, `n1`, ..., and yield the scope of each once all know each other."""
        async with AsyncExitStack() as stack:
            nodes: list[Any] = []
            for number in range(count):
                node = self.node(*nodes, name=f"n{number}", **options)
                nodes.append(await stack.enter_async_context(node))
            scopes = [self.scope(node) for node in nodes]
            await until(lambda: all(_is_ready(node, count) for node in nodes), timeout=3 * WAIT_S)
            if self.name == "local" and _uses_pipes(options):
                for node in nodes:
                    await until_piped(node)
            for node in nodes:
                await node.converged(timeout=WAIT_S)
            yield scopes


def _is_ready(node: Any, count: int) -> bool:
    return sum(peer.linked for peer in node.peers()) == count - 1 and not is_learning(unwrap(node))


def _uses_pipes(options: dict[str, Any]) -> bool:
    is_allowed = "config" not in options or options["config"].pipe_peers_max > 0
    return sys.platform == "linux" and is_allowed and "secret" not in options
