"""A proxy in front of one node, which a test can silence or slow down."""

from __future__ import annotations

import asyncio
from typing import Self

from crdtpubsub.cli.demo.proxy import ProxiedConnection, Proxy, ProxyNetwork


class Line(Proxy):
    """Forwards to `port`, at most `bytes_per_s` in each direction of a connection."""

    def __init__(self, port: int, bytes_per_s: int | None = None) -> None:
        super().__init__(ProxyNetwork(), "")
        self.target_port = port
        self.late_s = 0.0  # the longest stall of a slow line, on a busy machine
        self._bytes_per_s = bytes_per_s
        self._open = asyncio.Event()
        self._open.set()
        if bytes_per_s:
            self.chunk_bytes = 2048

    async def __aenter__(self) -> Self:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def silence(self) -> None:
        """Accept connections, but hold back all bytes for the node until `mend`."""
        self._open.clear()

    def mend(self) -> None:
        self._open.set()

    async def pass_on(self, link: ProxiedConnection, data: bytes, *, inward: bool) -> bytes:
        if inward:
            await self._open.wait()
        if self._bytes_per_s:
            now = asyncio.get_running_loop().time
            due_at = now() + len(data) / self._bytes_per_s
            await asyncio.sleep(due_at - now())
            self.late_s = max(self.late_s, now() - due_at)
        return data
