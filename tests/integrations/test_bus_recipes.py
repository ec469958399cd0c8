"""The recipes for Litestar and the MCP SDK, with the real packages and two workers."""

import asyncio
import json
import signal
from importlib.util import find_spec

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed: pip install -e '.[dev]'")

import aiohttp
from websockets.asyncio.client import connect

from tests.integrations.asgi.workers import WAIT_S, workers
from tests.project.pages import save_programs
from tests.support.coroutines import async_test

pytestmark = [pytest.mark.net, pytest.mark.nightly]


@pytest.mark.skipif(not find_spec("litestar"), reason="litestar is not installed")
@async_test
async def test_litestar(tmp_path):
    save_programs("examples/recipes/litestar.md", tmp_path)
    async with workers(2, ("uvicorn", "board:app", "--port", "{port}"), tmp_path) as (one, two):
        async with asyncio.timeout(WAIT_S), connect(f"ws://127.0.0.1:{one.port}/news") as socket:
            for worker in (one, two, one):
                url, data = f"http://127.0.0.1:{worker.port}/announce", {"by": str(worker.pid)}
                async with aiohttp.request("POST", url, json=data, raise_for_status=True):
                    assert json.loads(await socket.recv()) == data
        await one.end(signal.SIGTERM)


@async_test
async def test_mcp(tmp_path):
    mcp = pytest.importorskip("mcp")
    save_programs("examples/recipes/mcp.md", tmp_path)
    async with workers(2, ("uvicorn", "notes:app", "--port", "{port}"), tmp_path) as (one, two):
        async with (
            asyncio.timeout(WAIT_S),
            mcp.Client(f"http://127.0.0.1:{one.port}/mcp") as here,
            mcp.Client(f"http://127.0.0.1:{two.port}/mcp") as there,
            here.listen(resource_subscriptions=["note://a", "note://b"]) as events,
        ):
            for client, note in ((here, "a"), (there, "b"), (here, "a")):
                await client.call_tool("touch", {"note": note})
                assert (await anext(events)).uri == f"note://{note}"
        await one.end(signal.SIGTERM)
