"""Worker processes of an application, and a balancer in front of them."""

import asyncio
import os
import signal
import socket
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from crdtpubsub.testing import private_cluster
from tests.support.forking import python
from tests.support.nodes import serving, until
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT

WAIT_S: Final = 60.0
UVICORN: Final = (
    "uvicorn",
    "tests.integrations.asgi.app:app",
    "--log-level",
    "warning",
    "--port",
    "{port}",
)


class Worker:
    """One server process, or several that share a port."""

    def __init__(self, process: asyncio.subprocess.Process, port: int) -> None:
        self.process = process
        self.port = port

    @property
    def pid(self) -> int:
        """The process that was started."""
        return self.process.pid

    async def end(self, sign: int) -> None:
        """Send a signal, and wait for the end."""
        self.process.send_signal(sign)
        async with asyncio.timeout(WAIT_S):
            await self.process.wait()


def answers(port: int) -> bool:
    """Return whether a server listens on the port."""
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
        return True
    return False


@asynccontextmanager
async def workers(
    count: int = 3, command: Sequence[str] = UVICORN, cwd: Path = ROOT
) -> AsyncIterator[list[Worker]]:
    """Start `count` servers, whose nodes find only each other."""
    started: list[Worker] = []
    with private_cluster(), tempfile.TemporaryFile() as said:
        try:
            for _ in range(count):
                port = free_port()
                process = await asyncio.create_subprocess_exec(
                    *python(imports="uvicorn.main websockets.server"),
                    "-m",
                    *(part.replace("{port}", str(port)) for part in command),
                    cwd=cwd,
                    env={**os.environ, "PYTHONPATH": str(ROOT)},
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=said,
                    stderr=asyncio.subprocess.STDOUT,
                    start_new_session=True,
                )
                started.append(Worker(process, port))
            for worker in started:
                await until(lambda port=worker.port: answers(port), timeout=WAIT_S)
            yield started
        finally:
            for worker in started:
                with suppress(ProcessLookupError):
                    os.killpg(worker.pid, signal.SIGKILL)
                await worker.process.wait()
            said.seek(0)
            print(said.read().decode(errors="replace"))  # shown if the test fails


class Balancer:
    """Forwards connections. WebSockets go to `preferred` if it answers, else round robin."""

    def __init__(self, workers: list[Worker]) -> None:
        self.port = 0
        self.preferred: Worker | None = None
        self._workers = deque(workers)

    def _in_turn(self) -> Iterator[Worker]:
        if self.preferred:
            yield self.preferred
        for _ in range(len(self._workers)):
            self._workers.rotate(-1)
            yield self._workers[0]

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Connect a browser with a worker that answers."""
        with suppress(ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError):
            head = await reader.readuntil(b"\r\n\r\n")
            ends = [writer]
            try:
                plain = b"upgrade: websocket" not in head.lower()
                for worker in [*self._workers] if plain else self._in_turn():
                    with suppress(OSError):
                        back, there = await asyncio.open_connection("127.0.0.1", worker.port)
                        break
                else:
                    return
                ends.append(there)
                there.write(head)
                async with asyncio.TaskGroup() as group:
                    group.create_task(_copy(reader, there))
                    group.create_task(_copy(back, writer))
            finally:
                for end in ends:
                    end.transport.abort()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(ConnectionError):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
    writer.close()


@asynccontextmanager
async def balancer(workers: list[Worker]) -> AsyncIterator[Balancer]:
    """Serve all workers on one port."""
    made = Balancer(workers)
    async with serving(made.forward) as port:
        made.port = port
        yield made
