"""The programs of docs/guide/socketio.md, on the servers that the page names."""

import asyncio
import json
import subprocess
import sys
from contextlib import contextmanager
from typing import Final
from urllib.request import urlopen

import pytest

for needed in ("flask_socketio", "gunicorn", "uvicorn"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[dev]'")

from tests.integrations.asgi.workers import answers  # noqa: E402
from tests.integrations.socketio.servers import WAIT_S, visits  # noqa: E402
from tests.project.pages import programs  # noqa: E402
from tests.support.coroutines import async_test  # noqa: E402
from tests.support.nodes import until  # noqa: E402
from tests.support.ports import free_port  # noqa: E402

pytestmark = pytest.mark.net

PAGE: Final = "docs/guide/socketio.md"


@contextmanager
def served(directory, *command):
    with subprocess.Popen([sys.executable, "-m", *command], cwd=directory) as server:
        try:
            yield
        finally:
            server.terminate()
            server.wait(WAIT_S)


@pytest.mark.nightly
@async_test
async def test_programs_of_the_guide_share_their_rooms(tmp_path):
    for name, text in programs(PAGE).items():
        (tmp_path / name).write_text(text, "utf-8")
    asgi, flask = free_port(), free_port()
    uvicorn = ("uvicorn", "--workers", "2", "--port", str(asgi), "--log-level", "warning")
    threads = ("--preload", "--workers", "2", "--threads", "20", "--log-level", "warning")
    gunicorn = ("gunicorn", *threads, "--bind", f"127.0.0.1:{flask}", "shop:app")
    with served(tmp_path, *uvicorn, "chat:app"), served(tmp_path, *gunicorn):
        await until(lambda: answers(asgi) and answers(flask), timeout=3 * WAIT_S)
        async with visits() as visit:
            ann, bob, cid = [await visit(port) for port in (asgi, asgi, flask)]
            await ann.ask("join", "lobby")

            async def bob_sees_both():  # another worker sees Ann's join a moment later
                return set(await bob.ask("join", "lobby")) == {ann.sid, bob.sid}

            await until(bob_sees_both)
            await ann.ask("say", "lobby", "hello")
            script = [sys.executable, "-W", "error", "notify.py"]
            await asyncio.to_thread(subprocess.run, script, cwd=tmp_path, check=True)
            for each in (ann, bob):
                assert [await each.next("said") for _ in range(2)] == ["hello", "new prices"]
            await cid.ask("order", 7)
            for each in (ann, bob, cid):
                assert await each.next("ordered") == 7

            def online():
                with urlopen(f"http://127.0.0.1:{flask}/online", timeout=WAIT_S) as answer:
                    return json.load(answer)

            assert await asyncio.to_thread(online) == 3


@pytest.mark.slow
@async_test
async def test_logout_recipe_disconnects_one_user(tmp_path):
    name, port = "server.py", free_port()
    (tmp_path / name).write_text(programs("docs/guide/browsers/logout.md")[name], "utf-8")
    with served(tmp_path, "uvicorn", "--port", str(port), "--log-level", "warning", "server:app"):
        await until(lambda: answers(port), timeout=3 * WAIT_S)
        async with visits() as visit:
            *tabs, bob = [await visit(port, user=user) for user in ("ann", "ann", "bob")]
            logout = "import asyncio, server; asyncio.run(server.disconnect_user('ann'))"
            script = [sys.executable, "-c", logout]
            await asyncio.to_thread(subprocess.run, script, cwd=tmp_path, check=True)
            for tab in tabs:
                assert await tab.next("disconnect") == "server disconnect"
            assert bob.sio.connected
