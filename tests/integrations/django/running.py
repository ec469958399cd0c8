"""Real servers and commands, and the browsers that are connected to them."""

import asyncio
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final
from urllib.request import Request, urlopen

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidMessage

from tests.support.forking import python
from tests.support.processes.cluster import ROOT, STRICT, without_slowness
from tests.support.systems import WINDOWS

WAIT_S: Final = 60.0
DJANGO: Final = "django.core.asgi django.core.management uvicorn.main websockets.server"
"""What most of these processes import. The fork server does that for them."""


@asynccontextmanager
async def running(
    *command: str,
    strict: bool = True,
    quiet: bool = True,
    paused: bool = False,
    **environ: str,
) -> AsyncIterator[asyncio.subprocess.Process]:
    """A process of the project; a `quiet` one has nothing to complain about."""
    process = await asyncio.create_subprocess_exec(
        *python(*(STRICT if strict else ()), imports=DJANGO),
        *command,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT), **environ},
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    errors = asyncio.create_task(process.communicate())
    try:
        yield process
        if process.returncode is None:
            process.terminate()
        async with asyncio.timeout(WAIT_S):
            said = without_slowness((await errors)[1].decode())
        if paused:  # after a long pause, this warning is correct
            said = re.sub(r"(?m)^crdtpubsub: \S+ consumers may have missed messages.*\n", "", said)
        assert not quiet or not said, said
    finally:
        with suppress(ProcessLookupError, PermissionError):  # the latter: macOS, for zombies
            process.kill() if WINDOWS else os.killpg(process.pid, signal.SIGKILL)
        await asyncio.wait([errors])


@asynccontextmanager
async def browser(port: int, query: str = "") -> AsyncIterator[tuple[ClientConnection, Any]]:
    """A web socket, and what it is told first."""
    until_s = time.monotonic() + WAIT_S
    while True:
        try:
            socket = await connect(f"ws://127.0.0.1:{port}/{query}", open_timeout=WAIT_S)
            break
        except OSError, InvalidMessage:
            assert time.monotonic() < until_s, "the server does not answer"
            await asyncio.sleep(0.02)
    async with socket:
        yield socket, json.loads(await socket.recv())


async def next_text(socket: ClientConnection) -> Any:
    """Return the next message to the browser."""
    async with asyncio.timeout(WAIT_S):
        return json.loads(await socket.recv())


async def fetched(port: int, path: str, method: str = "GET") -> Any:
    """The answer of a view, or None if it is empty."""
    request = Request(f"http://127.0.0.1:{port}/{path}", method=method)

    def fetch() -> Any:
        with urlopen(request, timeout=WAIT_S) as answer:
            return json.loads(answer.read() or "null")

    return await asyncio.to_thread(fetch)
