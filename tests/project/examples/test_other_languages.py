"""The commands of docs/guide/other-languages.md, run in a shell, print what the page shows."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import pytest

pytest.importorskip("starlette", reason="starlette is not installed: pip install -e '.[dev]'")


from crdtpubsub import Node
from tests.integrations.asgi.app import PHOENIX
from tests.integrations.asgi.workers import WAIT_S, workers
from tests.project.pages import ROOT, save_programs
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.systems import needs_unix

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_unix("sh")]

PAGE: Final = "docs/guide/other-languages.md"
TEXT: Final = (ROOT / PAGE).read_text("utf-8")
SESSIONS: Final = dict(
    re.findall(r"^```console\n\$ ([^\n]+)\n(.*?)^```", TEXT, re.DOTALL | re.MULTILINE)
)
"""The output that the page shows for each command."""

SUB, PUB, PUB_LINES, CURL_LISTEN, CURL_PUBLISH, NODE = SESSIONS


@pytest.fixture(autouse=True)
def _terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("CRDTPUBSUB_CLUSTER", "shop-production")
    monkeypatch.setenv("no_proxy", "127.0.0.1")


@asynccontextmanager
async def started(command: str, port: int = 0) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a command of the page, with `port` in place of uvicorn's default."""
    process = await asyncio.create_subprocess_shell(
        command.replace(":8000", f":{port}"), stdout=subprocess.PIPE, start_new_session=True
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()


async def read_lines(process: asyncio.subprocess.Process, count: int) -> list[str]:
    assert process.stdout is not None
    async with asyncio.timeout(WAIT_S):
        lines = [(await process.stdout.readline()).decode().rstrip() for _ in range(count)]
    return [re.sub(r'(?<="sender": ")[^"]+', "...", line) for line in lines]


async def run_and_compare(command: str, port: int = 0) -> None:
    async with started(command, port) as process, asyncio.timeout(WAIT_S):
        output, _ = await process.communicate()
    assert (process.returncode, output.decode().strip()) == (0, SESSIONS[command].strip())


@async_test
async def test_command_line_publishes_and_listens() -> None:
    async with Node.from_env() as node, started(SUB) as listener:
        await node.wait_for("orders", 1, timeout=WAIT_S)
        await run_and_compare(PUB)
        await run_and_compare(PUB_LINES)
        shown = SESSIONS[SUB].strip()
        assert await read_lines(listener, 3) == [shown.replace("7", digit) for digit in "789"]


@async_test
async def test_curl_publishes_and_listens_through_the_gateway(tmp_path: Path) -> None:
    for needed in ("fastapi", "sse_starlette"):
        pytest.importorskip(needed)
    if reason := tools.missing("curl"):
        pytest.skip(reason)
    save_programs(PAGE, tmp_path)
    shown = SESSIONS[CURL_LISTEN].splitlines()
    async with (
        workers(2, ("uvicorn", "gateway:app", "--port", "{port}"), tmp_path) as (one, two),
        Node.from_env() as node,
    ):
        await node.met(2, timeout=WAIT_S)
        async with started(CURL_LISTEN, one.port) as listener:
            assert await read_lines(listener, 3) == shown[:3]
            await run_and_compare(CURL_PUBLISH, two.port)
            assert await read_lines(listener, 1) == shown[3:]
            await node.publish("api:orders", "from Python")
            assert await read_lines(listener, 2) == ["", 'data: "from Python"']


@pytest.mark.outside
@pytest.mark.skipif(
    not (PHOENIX.exists() and shutil.which("node")),
    reason="phoenix is not installed: npm install --no-save --prefix examples/chat phoenix",
)
@async_test
async def test_node_js_joins_the_chat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NODE_OPTIONS", "--experimental-websocket")  # the default since Node.js 22
    async with started("node -e WebSocket") as probe:
        if await probe.wait() != 0:
            pytest.skip("Node.js before 20.10 has no WebSocket")
    save_programs("docs/guide/browsers.md", tmp_path)
    script = TEXT.partition("```js\n")[2].partition("```")[0]
    (tmp_path / "node_modules").symlink_to(PHOENIX.parents[2])
    async with workers(1, ("uvicorn", "chat:app", "--port", "{port}"), tmp_path) as (server,):
        (tmp_path / "client.mjs").write_text(script.replace(":8000", f":{server.port}"), "utf-8")
        async with started(NODE) as client:
            assert await read_lines(client, 1) == SESSIONS[NODE].splitlines()
