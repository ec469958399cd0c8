"""The applications of docs/guide/browsers/, with the users that their sessions name."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final
from urllib.request import Request, urlopen

import pytest

from tests.integrations.asgi.client import browser
from tests.integrations.asgi.workers import workers
from tests.project.test_docs import programs
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net

PAGES: Final = [f"docs/guide/browsers/{name}.md" for name in ("fastapi", "django", "quart")]
SETTINGS: Final = """
SECRET_KEY = "secret"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "settings"
urlpatterns = []
"""
LOGIN: Final = """
import django
django.setup()
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
call_command("migrate", verbosity=0)
client = Client()
client.force_login(User.objects.create_user("ann"))
print(client.cookies["sessionid"].value)
"""


def ask(port: int, path: str, method: str = "GET") -> tuple[Any, str]:
    """Return the answer and the cookie of a request."""
    request = Request(f"http://127.0.0.1:{port}{path}", method=method)
    with urlopen(request, timeout=30) as answer:
        return answer.read(), (answer.headers["set-cookie"] or "").partition(";")[0]


async def shared_by(port: int, cookie: str, key: str, name: str) -> None:
    """Check that the user of this cookie is let in, and nobody else."""
    async with AsyncExitStack() as stack:

        async def tab(**headers: str) -> Any:
            path = "/socket/websocket"
            return await stack.enter_async_context(browser(port, path, additional_headers=headers))

        ann, other, nobody = await tab(Cookie=cookie), await tab(Cookie=cookie), await tab()
        await ann.join("room:1")
        await other.join("room:1")
        refused = ("error", {"reason": "unauthorized"})
        assert await nobody.push("room:1", "phx_join") == refused
        await ann.until(lambda: ann.people == {key: [{"name": name}] * 2})
        assert await ann.push("room:1", "message", {"text": "hi"}) == ("ok", {})
        assert await other.event("message") == {"text": "hi", "from": key}


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with the programs of the pages."""
    for page in PAGES:
        for name, text in programs(page).items():
            (tmp_path / name).write_text(text, "utf-8")
    (tmp_path / "settings.py").write_text(SETTINGS, "utf-8")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("SESSION_SECRET", "secret")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    return tmp_path


def serving(here: Path, app: str) -> Any:
    """A server."""
    command = ("uvicorn", "--port", "{port}", "--app-dir", str(here), app)
    return workers(1, command, cwd=here)


@async_test
async def test_the_application_for_fastapi(here: Path) -> None:
    pytest.importorskip("fastapi", reason="fastapi is not installed: pip install -e '.[dev]'")
    async with serving(here, "rooms:app") as (server,):
        _, cookie = await asyncio.to_thread(ask, server.port, "/login/ann", "POST")
        await shared_by(server.port, cookie, "ann", "Ann")
        async with browser(
            server.port, "/socket/websocket", additional_headers={"Cookie": cookie}
        ) as ann:
            await ann.join("room:2")
            await asyncio.to_thread(ask, server.port, "/rooms/2?text=hello", "POST")
            assert await ann.event("message") == {"text": "hello"}
            online, _ = await asyncio.to_thread(ask, server.port, "/rooms/2")
            assert json.loads(online) == {"ann": [{"name": "Ann"}]}


@async_test
async def test_the_application_for_django(here: Path) -> None:
    pytest.importorskip("django", reason="django is not installed: pip install -e '.[dev]'")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", LOGIN), stdout=subprocess.PIPE
    )
    said, _ = await process.communicate()
    async with serving(here, "asgi:application") as (server,):
        cookie = f"sessionid={said.decode().strip()}"
        await shared_by(server.port, cookie, "1", "ann")
        async with browser(
            server.port, "/socket/websocket", additional_headers={"Cookie": cookie}
        ) as ann:
            await ann.join("room:1")
            script = await asyncio.create_subprocess_exec(sys.executable, "notify.py")
            assert await script.wait() == 0
            assert await ann.event("message") == {"text": "Your order has left."}


@pytest.mark.nightly
@async_test
async def test_the_application_for_quart(here: Path) -> None:
    pytest.importorskip("quart", reason="quart is not installed: pip install -e '.[nightly]'")
    async with serving(here, "site_app:app") as (server,):
        _, cookie = await asyncio.to_thread(ask, server.port, "/login/ann", "POST")
        await shared_by(server.port, cookie, "ann", "Ann")
