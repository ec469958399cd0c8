"""Socket.IO servers in the test's own process."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

pytest.importorskip("socketio")

import socketio

from crdtpubsub import BindError, Node
from crdtpubsub.socketio import AsyncManager, Manager
from tests.support.nodes import WAIT_S


class Server(socketio.AsyncServer):
    """A server whose clients have no sockets: it keeps what they would receive."""

    def __init__(self, **options: Any) -> None:
        super().__init__(client_manager=AsyncManager(**options))
        self.sent: list[tuple[str, str]] = []
        self.before_send: Callable[[], Awaitable[object]] | None = None

    async def _send_eio_packet(self, eio_sid: str, eio_pkt: Any) -> None:
        if self.before_send:
            await self.before_send()
        self.sent.append((eio_sid, eio_pkt.data))

    async def connected(self, eio_sid: str, namespace: str = "/") -> str:
        """Connect a client, as a web server would."""
        if not self.manager_initialized:
            self.manager_initialized = True
            self.manager.initialize()
        sid: str = await self.manager.connect(eio_sid, namespace)
        return sid


class BlockingServer(socketio.Server):
    """The same for threads. It listens at once."""

    def __init__(self, **options: Any) -> None:
        super().__init__(client_manager=Manager(**options), async_mode="threading")
        self.sent: list[tuple[str, str]] = []
        self.manager_initialized = True
        self.manager.initialize()

    def _send_eio_packet(self, eio_sid: str, eio_pkt: Any) -> None:
        self.sent.append((eio_sid, eio_pkt.data))

    def sleep(self, seconds: float = 0) -> None:
        if seconds:  # the listener waits for a new node, and would do so for ever
            raise SystemExit

    def wait_for_listener(self) -> None:
        """Call this once the node is closed."""
        self.manager.thread.join(WAIT_S)
        assert not self.manager.thread.is_alive()


ends_listeners = pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
"""For tests with a `BlockingServer`."""


@asynccontextmanager
async def servers(
    *names: str, channel: str = "socketio", **node_options: Any
) -> AsyncIterator[list[Server]]:
    """Managers with different names have different nodes, as if in different processes."""
    made = [Server(name=name, channel=channel, **node_options) for name in names]
    try:
        yield made
    finally:
        for name, server in zip(names, made, strict=True):
            if server.manager_initialized:
                server.manager.thread.cancel()
            with suppress(BindError):
                await (await Node.shared(name=name, **node_options)).close()
