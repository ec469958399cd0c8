"""Socket.IO servers in the test's own process."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

pytest.importorskip("socketio")

import socketio

from crdtpubsub import BindError, Node
from crdtpubsub.socketio import AsyncManager


class Server(socketio.AsyncServer):
    """A server whose clients have no sockets: it keeps what they would receive."""

    def __init__(self, name: str, **options: Any) -> None:
        # Managers with different options have different nodes, as if in different processes.
        super().__init__(client_manager=AsyncManager(**{"name": name, **options}))
        self.name = name
        self.sent: list[tuple[str, str]] = []

    async def _send_eio_packet(self, eio_sid: str, eio_pkt: Any) -> None:
        self.sent.append((eio_sid, eio_pkt.data))

    async def connected(self, eio_sid: str, namespace: str = "/") -> str:
        """Connect a client, as a web server would."""
        if not self.manager_initialized:
            self.manager_initialized = True
            self.manager.initialize()
        sid: str = await self.manager.connect(eio_sid, namespace)
        return sid


@asynccontextmanager
async def servers(*names: str, **options: Any) -> AsyncIterator[list[Server]]:
    made = [Server(name, **options) for name in names]
    try:
        yield made
    finally:
        for server in made:
            if server.manager_initialized:
                server.manager.thread.cancel()
            with suppress(BindError):
                await (await Node.shared(**server.manager._options)).close()
