"""The network of the demo: every node is dialled through a TCP proxy, which can cut its links.

A proxy identifies the dialling node by the node id in the first frame of a connection. It drops a
connection across a cut before forwarding that frame, so both ends see something like a failed
router. Tests and benchmarks add other faults by overriding `Proxy.pass_on`.
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

HOST: Final = "127.0.0.1"
SNIFFED_BYTES_MAX: Final = 16_384
"""How much of a connection is searched for a node id: far more than the first frame needs."""


class ProxyNetwork:
    """All proxies, the names of node ids, and the current partition."""

    def __init__(self) -> None:
        self._proxies: dict[str, Proxy] = {}
        self._names: dict[bytes, str] = {}
        self._sides: tuple[Collection[str], ...] = ()

    async def add(self, name: str) -> Proxy:
        """Start the proxy that the others dial in place of this node."""
        proxy = self._proxies[name] = Proxy(self, name)
        await proxy.listen()
        return proxy

    def knows(self, node_id: str, name: str) -> None:
        """Register the name of a node id, before that node dials any other."""
        self._names[bytes.fromhex(node_id)] = name

    async def cut(self, *sides: Collection[str]) -> None:
        """Break every link between nodes of different sides, and keep it so until `heal`."""
        self._sides = sides
        await asyncio.gather(
            *(
                proxy.drop([who for who in self._proxies if self.divided(who, proxy.name)])
                for proxy in self._proxies.values()
            )
        )

    def heal(self) -> None:
        """Let links be made again; the nodes find that out by themselves."""
        self._sides = ()

    def divided(self, one: str, other: str) -> bool:
        """Return whether two nodes, given by name, are on different sides of a cut."""
        side = next((side for side in self._sides if one in side), None)
        return side is not None and other not in side

    def who(self, data: bytearray) -> str:
        """Return the name of the first node id in these bytes, or ''."""
        found = [(data.find(id), name) for id, name in self._names.items() if id in data]
        _position, name = min(found, default=(0, ""))
        return name

    async def close(self) -> None:
        await asyncio.gather(*(proxy.close() for proxy in self._proxies.values()))


@dataclass
class ProxiedConnection:
    """One connection through a proxy."""

    writers: list[asyncio.StreamWriter]
    """The writer to the dialling node and, once it is connected, the one to the proxy's node."""
    dialler: str = ""
    """The name of the dialling node, or '' until it is identified."""


class Proxy:
    """The TCP proxy of one node. The other nodes dial it, and it forwards to `target_port`."""

    chunk_bytes = 65_536

    def __init__(self, network: ProxyNetwork, name: str) -> None:
        self.name = name
        self.port = 0
        self.target_port = 0
        """Where the node itself listens."""
        self._network = network
        self._server: asyncio.Server | None = None  # None while it does not listen
        self._links: dict[asyncio.Task[None], ProxiedConnection] = {}

    @property
    def endpoint(self) -> str:
        """What the node advertises."""
        return f"tcp://{HOST}:{self.port}"

    async def listen(self) -> None:
        """Accept connections: at a free port the first time, and later at that port again."""
        if self._server is None:
            self._server = server = await asyncio.start_server(
                self._accepted, HOST, self.port, backlog=1024, start_serving=False
            )
            self.port = server.sockets[0].getsockname()[1]
            # The server is stored before it serves, so `refuse` finds it after a cancellation.
            await server.start_serving()

    async def refuse(self) -> None:
        """Refuse new connections, as a host does for a process that is gone. Links stay."""
        if self._server is None:  # it is not listening
            return
        server, self._server = self._server, None
        # asyncio leaks a connection that it has accepted, but not yet set up, when its server
        # closes. So stop accepting first; the set-up takes three turns of the loop.
        try:
            for listener in server.sockets:
                with contextlib.suppress(NotImplementedError):  # the event loop of Windows
                    asyncio.get_running_loop().remove_reader(listener)
            for _ in range(3):
                await asyncio.sleep(0)
        finally:
            server.close()

    async def drop(self, others: Iterable[str] = ()) -> None:
        """Close the connections from these nodes, and all unidentified connections."""
        wanted = {*others, ""}
        await _cancel_all([task for task, link in self._links.items() if link.dialler in wanted])

    async def close(self) -> None:
        await self.refuse()
        await _cancel_all(list(self._links))

    async def pass_on(self, link: ProxiedConnection, data: bytes, *, inward: bool) -> bytes | None:
        """Return the bytes to forward, or None to end the link. `inward` means to the node."""
        return None if inward and self._network.divided(link.dialler, self.name) else data

    def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link = ProxiedConnection([writer])
        task = asyncio.get_running_loop().create_task(self._serve(link, reader))
        self._links[task] = link
        task.add_done_callback(self._links.pop)
        # A task that is cancelled before its first step never runs the clean-up in `_serve`.
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, link: ProxiedConnection, reader: asyncio.StreamReader) -> None:
        try:
            from_node, to_node = await asyncio.open_connection(HOST, self.target_port)
            link.writers.append(to_node)
            forward = asyncio.create_task(self._pump(link, reader, inward=True))
            back = asyncio.create_task(self._pump(link, from_node, inward=False))
            try:  # the link ends as soon as either direction does
                await asyncio.wait((forward, back), return_when=asyncio.FIRST_COMPLETED)
            finally:
                await _cancel_all((forward, back))
        except OSError:
            pass  # nobody listens there: the dialler sees its link close
        finally:
            await _abort(link.writers)

    async def _pump(
        self, link: ProxiedConnection, reader: asyncio.StreamReader, *, inward: bool
    ) -> None:
        """Forward one direction. The inward one also finds out which node has dialled."""
        to_dialler, to_node = link.writers
        writer = to_node if inward else to_dialler
        sniffed = bytearray()
        # Let `drain` wait until all is written: aborting the link would discard buffered bytes.
        writer.transport.set_write_buffer_limits(0)
        with contextlib.suppress(OSError):
            while data := await reader.read(self.chunk_bytes):
                if inward and not link.dialler and len(sniffed) < SNIFFED_BYTES_MAX:
                    sniffed += data
                    link.dialler = self._network.who(sniffed)
                passed = await self.pass_on(link, data, inward=inward)
                if passed is None:
                    return
                if passed:
                    writer.write(passed)
                    await writer.drain()


async def _abort(writers: Collection[asyncio.StreamWriter]) -> None:
    """Abort all connections before the first await, since the caller may be cancelled again.

    `wait_closed` retrieves earlier connection errors, which asyncio would otherwise log.
    """
    for writer in writers:
        writer.transport.abort()
    for writer in writers:
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def _cancel_all(tasks: Collection[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
