"""The web applications of docs/guide/frameworks.md, side by side on real servers."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from urllib.request import Request, urlopen

import pytest

from tests.project.test_docs import programs
from tests.support.coroutines import async_test
from tests.support.ports import free_port

for needed in ("fastapi", "flask", "gunicorn", "uvicorn", "websockets"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[dev]'")

from websockets.asyncio.client import ClientConnection, connect  # noqa: E402

pytestmark = pytest.mark.net

PAGE: Final = "docs/guide/frameworks.md"
WAIT_S: Final = 60.0


@contextmanager
def served(directory: Path, *command: str) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-m", *command], cwd=directory) as server:
        try:
            yield
        finally:
            server.terminate()
            assert server.wait(WAIT_S) in {0, -15}


def fetch(port: int, path: str, body: object = None) -> Any:
    """None while the server does not answer."""
    data = None if body is None else json.dumps(body).encode()
    request = Request(f"http://127.0.0.1:{port}{path}", data, {"Content-Type": "application/json"})
    try:
        with urlopen(request, timeout=WAIT_S) as answer:
            return json.load(answer)
    except ConnectionError:
        return None
    except OSError as error:  # urllib wraps it
        if isinstance(getattr(error, "reason", None), ConnectionError):
            return None
        raise


async def reaches(
    say: Callable[[], Awaitable[object]], text: str, sockets: Iterable[ClientConnection]
) -> None:
    """Say it until each has it: another worker may be asked each time, and not know all yet."""

    async def expect_message(socket: ClientConnection) -> None:
        while await socket.recv() != text:
            pass

    waiting = asyncio.gather(*map(expect_message, sockets))
    async with asyncio.timeout(WAIT_S):
        while not waiting.done():
            await say()
            await asyncio.wait([waiting], timeout=0.1)
    await waiting


def test_the_test_of_the_page_passes(tmp_path: Path) -> None:
    name = "test_greeter.py"
    (tmp_path / name).write_text(programs(PAGE)[name], "utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", name]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=WAIT_S)


@async_test
async def test_fastapi_and_flask_share_their_rooms(tmp_path: Path) -> None:
    for name, text in programs(PAGE).items():
        (tmp_path / name).write_text(text, "utf-8")
    fast, flask = free_port(), free_port()
    uvicorn = ("uvicorn", "--workers", "2", "--port", str(fast), "chat:app")
    address = f"127.0.0.1:{flask}"
    gunicorn = ("gunicorn", "--preload", "--workers", "2", "--threads", "4", "--bind", address)
    with served(tmp_path, *uvicorn), served(tmp_path, *gunicorn, "shop:app"):

        async def online(port: int) -> Any:
            return await asyncio.to_thread(fetch, port, "/rooms/lobby")

        async def shows(port: int, names: list[str]) -> None:
            async with asyncio.timeout(WAIT_S):
                while (found := await online(port)) is None or sorted(found) != names:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)

        await shows(fast, [])
        await shows(flask, [])
        at = f"ws://127.0.0.1:{fast}/rooms/lobby"
        async with connect(f"{at}/ann") as ann, connect(f"{at}/bob") as bob:
            await shows(flask, ["ann", "bob"])
            await shows(fast, ["ann", "bob"])
            both = ann, bob
            say = asyncio.to_thread
            await reaches(
                lambda: say(fetch, flask, "/rooms/lobby", "from flask"), "from flask", both
            )
            await reaches(lambda: ann.send("hello"), "ann: hello", both)
        await shows(flask, [])
