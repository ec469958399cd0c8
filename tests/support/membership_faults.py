"""Faults for the tests of membership: broken links, shorter waits, and the clock of watches."""

from contextlib import AsyncExitStack, asynccontextmanager
from itertools import product

from crdtpubsub import Node
from crdtpubsub._protocol.delivery.responses import requests
from crdtpubsub._protocol.waits import removal
from crdtpubsub.cli.demo.proxy import ProxyNetwork
from tests.support.internals import core_of, reader_of, runtime_of
from tests.support.nodes import WAIT_S, until
from tests.support.ports import free_port


class Network(ProxyNetwork):
    """The links between the nodes of `behind_proxies`."""

    def __init__(self):
        super().__init__()
        self._broken = set()

    async def split(self, side, other_side):
        """Break the links between two groups of nodes until `heal`. All other links stay."""
        self._broken |= {frozenset((a.name, b.name)) for a, b in product(side, other_side)}
        await self.cut()

    def heal(self):
        self._broken.clear()

    def divided(self, one, other):
        return frozenset((one, other)) in self._broken


@asynccontextmanager
async def behind_proxies(*names, **options):
    """Yield a `Network` and a full mesh of nodes, whose only seed is the first one."""
    network = Network()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(network.close)
        nodes = []
        for name in names:
            proxy = await network.add(name)
            proxy.target_port = free_port()
            node = Node(
                f"tcp://127.0.0.1:{proxy.target_port}",
                advertise=proxy.endpoint,
                insecure=True,  # the proxies read the node ids
                seeds=[seed.endpoint for seed in nodes[:1]],
                name=name,
                **options,
            )
            network.knows(node.id, name)
            nodes.append(await stack.enter_async_context(node))
        await until_linked(*nodes)
        for node in nodes:
            await node.converged(timeout=WAIT_S)
        yield network, nodes


async def until_linked(*nodes):
    def is_linked(node):
        linked = {peer.node for peer in node.peers() if peer.linked and peer.state == "alive"}
        return linked >= {other.id for other in nodes if other is not node}

    await until(lambda: all(map(is_linked, nodes)), timeout=3 * WAIT_S)


def inside_a_call(node):
    """Hold the node's lock, as a signal handler does that has interrupted one of its calls."""
    return core_of(node).lock


def shorten_removal_waits(monkeypatch, seconds):
    """Set how long a removal waits for an owner's members, and then for its confirmation."""
    monkeypatch.setattr(removal, "LEARN_MAX_S", seconds)
    monkeypatch.setattr(removal, "CONFIRM_MAX_S", seconds)


def never_retry_overdue_members(monkeypatch):
    """Keep `request` from trying a member again while it still has an overdue request."""
    monkeypatch.setattr(requests, "AVOID_FACTOR", 1e6)


class WatchClock:
    """The time that watches see. A timeout other than 0 expires only if the test moves `now`."""

    def __init__(self, monkeypatch):
        self.now = 1000.0
        for module in ("watch", "grace"):
            monkeypatch.setattr(f"crdtpubsub._api.{module}.monotonic", lambda: self.now)


def overflow(node, watch):
    """Drop the unread changes of a watch, as its node does when there are too many."""
    runtime_of(node).lookups.unregister_feed(reader_of(watch).feed)
