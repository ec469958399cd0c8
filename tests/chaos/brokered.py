"""The arena over a real broker, which each node reaches through a proxy of its own.

A rule between two nodes cuts the first of them, in the order of the names, off from the broker.
With Sentinels or a Cluster, a node has a proxy for each server, and learns only their addresses.
"""

import asyncio
import importlib
import re
from contextlib import ExitStack

from crdtpubsub.cli.demo.proxy import Proxy
from tests.chaos.mesh import Mesh
from tests.support.brokers import KINDS, Broker
from tests.support.processes.cluster import Process

_PORT_IN_ANSWER = re.compile(rb"(?<=127\.0\.0\.1\r\n)(\$5\r\n|:)(\d{5})(?=\r\n)")


class _Uplink(Proxy):
    forgotten = ()
    others = ()  # the node's proxies for further servers

    def __init__(self, network, name):
        super().__init__(network, name)
        self.ports = {}  # of a server -> of the node's proxy for it

    async def pass_on(self, link, data, *, inward):
        arena = self._network
        while any(arena.drops((self.name, other)) for other in arena.names if other > self.name):
            await arena.changed()
        if link in self.forgotten:
            return b""
        if inward or len(self.ports) < 2:
            return data
        return _PORT_IN_ANSWER.sub(lambda x: b"%b%d" % (x[1], self.ports[int(x[2])]), data)

    def forget_connections(self):
        """Swallow all data of the current connections, as a NAT does that has forgotten them."""
        self.forgotten = [*self._links.values()]

    async def reset(self):
        for proxy in (self, *self.others):
            await proxy.drop(self._network.names)

    async def close(self):
        await asyncio.gather(super().close(), *[proxy.close() for proxy in self.others])


class _Node(Process):
    proxy_class = _Uplink

    async def address(self):
        broker, first = self.cluster.broker, self.proxy
        servers = getattr(broker, "servers", [broker])
        self.module = self.cluster.module
        first.others = first.others or [_Uplink(self.cluster, first.name) for _ in servers[1:]]
        for proxy, server in zip((first, *first.others), servers, strict=True):
            await proxy.listen()
            proxy.target_port, proxy.ports = server.port, first.ports
            first.ports[server.port] = proxy.port
        return {"broker": re.sub(r":(\d+)", lambda x: f":{first.ports[int(x[1])]}", broker.url)}

    async def start(self, seeds, **options):
        return await super().start([], **options)


class Brokered(Mesh):
    def __init__(self, names, *, kind, settings="", **options):
        super().__init__(names, **options)
        if kind in KINDS:
            self.broker = Broker(kind, settings)
        else:
            setups = importlib.import_module("tests.support.redis_setups")  # needs redis
            setup = {"sentinel": setups.WithSentinels, "cluster": setups.RedisCluster}[kind]
            self.broker = setup(settings=settings)
        self._stack = ExitStack()

    async def __aenter__(self):
        self._stack.enter_context(self.broker)
        return self

    async def __aexit__(self, *error):
        with self._stack:
            await super().__aexit__(*error)

    def make(self, name):
        return _Node(self, name, self.flags)

    async def reset(self, one, other):
        await asyncio.gather(*[self.processes[name].proxy.reset() for name in (one, other)])
