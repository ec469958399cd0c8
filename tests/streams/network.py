"""Proxies between the processes of a blocking test, which can cut one of them off."""

import asyncio
import threading

from crdtpubsub.cli.demo.proxy import ProxyNetwork
from tests.streams.child import Child
from tests.support.ports import free_port


class Proxies:
    def __init__(self):
        self._network, self._loop = ProxyNetwork(), asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._proxies = {}  # by child
        self._count = 0

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._run(self._network.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def start(self, *arguments, **options):
        """Return a running `Child`, whose seeds are all the others."""
        self._count += 1
        proxy = self._run(self._network.add(str(self._count)))
        proxy.target_port = free_port()
        child = Child(
            *arguments,
            bind=f"tcp://127.0.0.1:{proxy.target_port}",
            advertise=proxy.endpoint,
            seeds=[other.endpoint for other in self._proxies.values()],
            insecure=True,  # the proxies read the node ids
            **options,
        )
        self._proxies[child] = proxy
        self._network.knows(child.node, proxy.name)
        child("keepers")
        return child

    def forget(self, child):
        """Refuse connections, as the host of an ended process does."""
        self._run(self._proxies.pop(child).close())

    def cut(self, child):
        others = [proxy.name for other, proxy in self._proxies.items() if other is not child]
        self._run(self._network.cut([self._proxies[child].name], others))

    def heal(self):
        self._network.heal()
