"""The arena that needs no root: every node is dialled through a proxy, which obeys the rules.

A proxy sees streams of bytes. It can hold them back (so a direction is cut without a sign), delay
and limit them, end one direction of a connection, and reset it; it cannot lose or swap packets.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Iterable
from random import Random
from typing import Final

from crdtpubsub.cli.demo.proxy import ProxiedConnection, Proxy
from tests.chaos.arena import Arena
from tests.chaos.schedule import Way
from tests.support.ports import free_port
from tests.support.processes.cluster import Process

RESETS: Final = struct.pack("ii", 1, 0)
"""SO_LINGER: closing sends a reset at once."""


class _Line(Proxy):
    """The proxy of one node."""

    def __init__(self, mesh: Mesh, name: str) -> None:
        super().__init__(mesh, name)
        self._mesh = mesh
        self._half_closed: list[ProxiedConnection] = []

    async def pass_on(self, link: ProxiedConnection, data: bytes, *, inward: bool) -> bytes | None:
        """Hold back what is cut, delay what is slow, swallow what was to end."""
        if not link.dialler:
            return data  # ZeroMQ's greeting: the dialling node is not known yet
        way = (link.dialler, self.name) if inward else (self.name, link.dialler)
        while self._mesh.drops(way):
            await self._mesh.changed()
        if self._mesh.rejects(way):
            self.reset_soon(link)
            return None
        await asyncio.sleep(self._mesh.delay_s(way, len(data)))
        return b"" if inward and link in self._half_closed else data

    def reset_soon(self, link: ProxiedConnection) -> None:
        """When this link is closed, both ends get a reset."""
        for end in link.writers:
            with contextlib.suppress(OSError):
                end.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESETS)

    async def reset(self, others: Iterable[str]) -> None:
        wanted = set(others)
        for link in self._links.values():
            if link.dialler in wanted:
                self.reset_soon(link)
        await self.drop(wanted)

    def half_close(self, others: Iterable[str]) -> int:
        """The node reads the end of these streams, while the other direction stays open."""
        wanted = set(others)
        links = [link for link in self._links.values() if link.dialler in wanted]
        self._half_closed += links
        for link in links:
            with contextlib.suppress(OSError):
                link.writers[-1].write_eof()
        return len(links)


class ProxiedProcess(Process):
    proxy_class = _Line

    def __init__(self, mesh: Mesh, name: str, flags: tuple[str, ...]) -> None:
        super().__init__(mesh, name, flags)
        self.module = mesh.module


class Mesh(Arena):
    transport = "proxy"

    def __init__(self, names: Iterable[str], *, seed: int = 0, flags: tuple[str, ...] = ()) -> None:
        super().__init__(tuple(names), flags=flags)
        self._rng = Random(f"mesh {seed}")
        self._change = asyncio.Event()

    def make(self, name: str) -> Process:
        return ProxiedProcess(self, name, self.flags)

    async def obey(self) -> None:
        self._change.set()
        self._change = asyncio.Event()
        for name, line in self._lines().items():
            await line.reset(other for other in self.names if self.rejects((other, name)))

    async def changed(self) -> None:
        """Wait until the rules change."""
        await self._change.wait()

    def delay_s(self, way: Way, size_bytes: int) -> float:
        """Return the delay for a chunk of a stream."""
        shape = self.shape(way)
        delay_s = shape.delay_s + self._rng.uniform(0.0, shape.jitter_s)
        if shape.rate_bps:
            delay_s += 8 * size_bytes / shape.rate_bps
        return delay_s

    async def reset(self, one: str, other: str) -> None:
        lines = self._lines()
        await lines[one].reset([other])
        await lines[other].reset([one])

    def half_close(self, one: str, other: str) -> int:
        """End the stream from `one` to `other`, and nothing else."""
        return self._lines()[other].half_close([one])

    def move(self, process: Process) -> None:
        process.proxy.port = free_port()

    def _lines(self) -> dict[str, _Line]:
        return {
            name: process.proxy
            for name, process in self.processes.items()
            if isinstance(process.proxy, _Line)
        }
