"""The programs of docs/guide/browsers.md and browsers/production.md, which import each other."""

import asyncio
import re
import sys
from base64 import b64encode
from importlib import import_module
from typing import Final

import pytest

from crdtpubsub import Node
from crdtpubsub.asgi import PushError, TestClient
from crdtpubsub.testing import private_cluster
from tests.integrations.asgi.client import browser
from tests.integrations.asgi.workers import workers
from tests.project.pages import ROOT, programs
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net

PAGE: Final = "docs/guide/browsers.md"
PROGRAMS: Final = programs(PAGE) | programs("docs/guide/browsers/production.md")


@pytest.fixture
def here(tmp_path, monkeypatch):
    """A directory with the programs of the pages, which can be imported."""
    for name, text in PROGRAMS.items():
        (tmp_path / name).write_text(text, "utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    with private_cluster():
        yield tmp_path
    for name in PROGRAMS:
        sys.modules.pop(name.removesuffix(".py"), None)


@async_test
async def test_handlers_and_user_count(here):
    chat, count = import_module("chat"), import_module("count")
    async with (
        TestClient(chat.sockets, token="ann") as ann,
        TestClient(chat.sockets, token="bob") as bob,
    ):
        await ann.join("room:1")
        await bob.join("room:1")
        await ann.push("room:1", "message", {"text": "hi"})
        assert await bob.receive("room:1") == {"text": "hi", "from": "ann"}
        assert await bob.push("room:1", "rename", {"name": " Rob "}) == {"name": "Rob"}
        with pytest.raises(PushError, match="empty name"):
            await bob.push("room:1", "rename")
        await bob.push("room:1", "typing")
        assert await ann.receive("room:1", "typing") == {"from": "bob"}
        counting = asyncio.create_task(count.publish_count())
        assert await ann.receive("room:1", "count") == {"online": 2}
        counting.cancel()


@pytest.mark.slow
@async_test
async def test_a_script_that_ends_without_cleanup_loses_nothing(here):
    async with TestClient(import_module("chat").sockets, token="ann") as ann:
        await ann.join("room:1")
        script = (here / "notify.py").read_text("utf-8") + "notify('done'); import os; os._exit(0)"
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", script, cwd=here)
        assert await process.wait() == 0
        assert await ann.receive("room:1") == {"text": "done"}


@async_test
async def test_the_first_command_keeps_its_site_apart(here, monkeypatch):
    found = re.search(r"\n(\w+)=(\S+) uvicorn .* (chat:app)\n", (ROOT / PAGE).read_text("utf-8"))
    assert found
    variable, production, app = found.groups()
    monkeypatch.setenv(variable, production)
    token = ["phoenix", "base64url.bearer.phx." + b64encode(b"ann").decode()]
    async with (
        workers(1, ("uvicorn", "--port", "{port}", app), cwd=here) as (server,),
        browser(server.port, "/socket/websocket", subprotocols=token) as ann,
    ):
        await ann.join("room:1")
        async with Node.from_env() as script:
            await script.wait_for("web:room:1", timeout=30)
        monkeypatch.setenv(variable, "chat-staging")
        staging = import_module("chat").sockets
        async with TestClient(staging, token="bob") as bob:
            await bob.join("room:1")
            assert (await bob.presences("room:1")).keys() == {"bob"}
            assert (await Node.shared()).peers() == ()
