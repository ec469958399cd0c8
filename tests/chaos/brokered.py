"""The arena over a real broker, which each node reaches through a proxy of its own.

A rule between two nodes cuts the first of them, in the order of the names, off from the broker.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

from crdtpubsub.cli.demo.proxy import Proxy
from tests.chaos.mesh import Mesh
from tests.cluster.cluster import Process
from tests.support.brokers import Broker


class _Uplink(Proxy):
    forgotten = ()

    async def pass_on(self, link, data, *, inward):
        arena = self._network
        while any(arena.drops((self.name, other)) for other in arena.names if other > self.name):
            await arena.changed()
        return b"" if link in self.forgotten else data

    def forget_connections(self):
        """Swallow all data of the current connections, as a NAT does that has forgotten them."""
        self.forgotten = [*self._links.values()]

    async def reset(self):
        await self.drop(self._network.names)


class _Node(Process):
    proxy_class = _Uplink

    async def address(self):
        broker = self.cluster.broker
        self.module, self.proxy.target_port = self.cluster.module, broker.port
        await self.proxy.listen()
        return {"broker": f"{broker.kind}://127.0.0.1:{self.proxy.port}"}

    async def start(self, seeds, **options):
        return await super().start([], **options)


class Brokered(Mesh):
    def __init__(self, names, *, kind, settings="", **options):
        super().__init__(names, **options)
        self.broker = Broker(kind, settings)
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
