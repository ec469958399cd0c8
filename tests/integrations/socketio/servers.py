"""Real Socket.IO servers and clients for tests."""

import asyncio
import os
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from typing import Any, Final, Protocol

import pytest

from tests.support.forking import python
from tests.support.processes.cluster import ROOT

for needed in ("socketio", "aiohttp", "uvicorn", "werkzeug", "gevent"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[dev]'")

import socketio  # noqa: E402

WAIT_S: Final = 30.0
PROGRAMS: Final = {
    "asyncio": ("tests.integrations.socketio.asyncio_server",),
    "threads": ("tests.integrations.socketio.blocking_server", "threading"),
    "gevent": ("tests.integrations.socketio.blocking_server", "gevent"),
}
KINDS: Final = tuple(PROGRAMS)


class Worker:
    """A server process of one of `KINDS`."""

    def __init__(self, kind: str, environ: dict[str, str]) -> None:
        self.kind = kind
        self.process = subprocess.Popen(
            [*python(imports="socketio uvicorn"), "-m", *PROGRAMS[kind]],
            cwd=ROOT,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if kind == "threads" else None,  # it logs each request
        )
        self.port = 0

    def listens(self) -> None:
        """Wait until clients can connect."""
        assert self.process.stdout is not None
        self.port = int(self.process.stdout.readline())

    def kill(self) -> None:
        """End it without a goodbye."""
        assert self.process.stdout is not None
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()


class Cluster:
    """Server processes that find only each other."""

    def __init__(self, environ: dict[str, str], stack: ExitStack) -> None:
        self.environ = environ
        self._stack = stack

    def start(self, *kinds: str) -> list[Worker]:
        """Start a server of each kind."""
        workers = [Worker(kind, self.environ) for kind in kinds]
        for worker in workers:
            self._stack.callback(worker.kill)
        for worker in workers:
            worker.listens()
        return workers


@contextmanager
def cluster() -> Iterator[Cluster]:
    """Yield an empty cluster, and kill its servers at the end."""
    with tempfile.TemporaryDirectory(prefix="rt-") as directory, ExitStack() as stack:
        environ = {**os.environ, "PYTHONPATH": str(ROOT), "XDG_RUNTIME_DIR": directory}
        yield Cluster(environ, stack)


class Visitor:
    """A client, and what it received."""

    def __init__(self) -> None:
        self.sio = socketio.AsyncClient(reconnection=False)
        self.sid = ""
        self._events: asyncio.Queue[tuple[str, Any]] = asyncio.Queue()
        self.sio.on("*", self._receive)
        self.sio.on("question", self._answer)
        self.sio.on("disconnect", lambda reason: self._events.put_nowait(("disconnect", reason)))

    async def _receive(self, event: str, data: Any = None) -> None:
        self._events.put_nowait((event, data))

    async def _answer(self, text: str) -> str:
        return f"{self.sid}: {text}"

    async def ask(self, event: str, *args: object) -> Any:
        """Have its server do something, and return the answer."""
        return await self.sio.call(event, args, timeout=WAIT_S)

    async def next(self, event: str) -> Any:
        """Return the data of the next event, which must have this name."""
        async with asyncio.timeout(WAIT_S):
            name, data = await self._events.get()
        assert name == event, (name, data)
        return data

    async def close(self) -> None:
        """Disconnect, if the server has not done so."""
        await self.sio.disconnect()
        if (web_socket := self.sio.eio.ws) is not None:  # the library leaves it open in some cases
            await web_socket.close()


class Visit(Protocol):
    """Connects a client to a server, or to a port; the server gets `auth`."""

    async def __call__(self, worker: Worker | int, **auth: object) -> Visitor: ...


@asynccontextmanager
async def visits() -> AsyncIterator[Visit]:
    """Disconnect all clients at the end."""
    async with AsyncExitStack() as stack:

        async def visit(worker: Worker | int, **auth: object) -> Visitor:
            port = worker if isinstance(worker, int) else worker.port
            visitor = Visitor()
            stack.push_async_callback(visitor.close)
            await visitor.sio.connect(
                f"http://127.0.0.1:{port}",
                auth=auth,
                transports=["websocket"],
                wait_timeout=WAIT_S,
            )
            visitor.sid = visitor.sio.get_sid()
            return visitor

        yield visit
