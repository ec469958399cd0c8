"""The applications of the pages on browsers, with the users that their sessions name."""

import asyncio
import json
import re
import subprocess
import sys
import time
from base64 import b64encode
from typing import Final
from urllib.error import HTTPError

import pytest

pytest.importorskip("websockets", reason="websockets is not installed: pip install -e '.[dev]'")

from websockets.asyncio.client import connect

from tests.integrations.asgi.client import browser
from tests.integrations.asgi.helpers import ask, shared_by
from tests.integrations.asgi.workers import workers
from tests.project.pages import ROOT, save_programs
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net

PAGES: Final = (
    "docs/guide/browsers/fastapi.md",
    "docs/guide/browsers/django.md",
    "examples/recipes/quart.md",
)
LONG_AGO_S: Final = 400 * 86_400
SETTINGS: Final = """
SECRET_KEY = "secret"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"]
INSTALLED_APPS += ["crdtpubsub.django"]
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
from django.test import Client, override_settings
call_command("migrate", verbosity=0)
ann = User.objects.create_user("ann")

def login(**settings):
    with override_settings(**settings):
        client = Client()
        client.force_login(ann)
        return client.cookies["sessionid"].value

print(login(), login(SESSION_COOKIE_AGE=-1), login(SECRET_KEY="of another site"))
"""
LOGOUT: Final = """
import sys, django
django.setup()
from django.test import Client
client = Client()
client.cookies.load(sys.argv[1])
client.logout()
"""


async def check_cookies(port, fresh, expired, forged, foreign):
    """Check that only a fresh session of this site is let in, whatever other cookies there are."""
    name = fresh.partition("=")[0]
    cookies = {
        "fresh": fresh,
        "fresh, behind JSON": f'consent={{"ads":false, "list":[1]}}; {fresh}',
        "fresh, among odd cookies": f"no value; a[b]=\xe4; path=/x y; {fresh}; =; $v=1",
        "expired": expired,
        "forged": forged,
        "of another site": foreign,
        "under another name": f"other_{fresh}",
        "empty": f"{name}=",
        "garbage": f'{name}="\xff.%00.\\',
    }
    replies = {}
    for case, cookie in cookies.items():
        headers = {"Cookie": cookie}
        async with browser(port, "/socket/websocket", additional_headers=headers) as tab:
            status, answer = await tab.push("room:9", "phx_join")
            replies[case] = answer.get("reason", status)
    assert replies == {case: "ok" if "fresh" in case else "unauthorized" for case in cookies}


async def check_signed_cookies(port, sign):
    """The same for sessions that are kept in the cookie; `sign` takes a secret and a user."""
    fresh, now = sign("secret", "ann"), time.time()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("itsdangerous.TimestampSigner.get_timestamp", lambda _: int(now - LONG_AGO_S))
        expired = sign("secret", "ann")
    forged = f"{sign('secret', 'bob').partition('.')[0]}.{fresh.partition('.')[2]}"
    values = fresh, expired, forged, sign("of another site", "ann")
    await check_cookies(port, *[f"session={value}" for value in values])


@pytest.fixture
def here(tmp_path, monkeypatch):
    """A directory with the programs of the pages."""
    for page in PAGES:
        save_programs(page, tmp_path)
    (tmp_path / "settings.py").write_text(SETTINGS, "utf-8")
    (tmp_path / "static").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("CRDTPUBSUB_CLUSTER", "shop-production")
    monkeypatch.setenv("SESSION_SECRET", "secret")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    return tmp_path


def serving(here, app):
    """A server."""
    command = ("uvicorn", "--port", "{port}", "--app-dir", str(here), app)
    return workers(1, command, cwd=here)


@async_test
async def test_the_application_for_fastapi(here):
    pytest.importorskip("fastapi", reason="fastapi is not installed: pip install -e '.[dev]'")
    signer = pytest.importorskip("itsdangerous").TimestampSigner

    def sign(secret, user):
        return signer(secret).sign(b64encode(json.dumps({"user": user}).encode())).decode()

    async with serving(here, "rooms:app") as (server,):
        await check_signed_cookies(server.port, sign)
        _, cookie = await asyncio.to_thread(ask, server.port, "/login/ann", "POST")
        await shared_by(server.port, cookie, "ann", "Ann", {"id": 1, "user": "ann", "text": "hi"})
        async with browser(
            server.port, "/socket/websocket", additional_headers={"Cookie": cookie}
        ) as ann:
            await ann.join("room:2")
            assert await ann.push("room:2", "history") == ("ok", {"messages": []})
            online, _ = await asyncio.to_thread(ask, server.port, "/rooms/2")
            assert json.loads(online) == {"ann": [{"name": "Ann"}]}
        for room in ("a%0Ab", "x" * 300):
            with pytest.raises(HTTPError, match="404") as missing:
                await asyncio.to_thread(ask, server.port, f"/rooms/{room}")
            missing.value.close()


@pytest.mark.nightly
@async_test
async def test_frames_of_the_guide_are_those_of_its_server(here):
    page = "docs/reference/browsers.md"
    save_programs("docs/guide/browsers.md", here)
    frames = re.findall(r"^([<>]) (\[.*)$", (ROOT / page).read_text("utf-8"), re.MULTILINE)
    assert frames
    protocols = ["phoenix", "base64url.bearer.phx.YW5u"]
    async with serving(here, "chat:app") as (server,):
        url = f"ws://127.0.0.1:{server.port}/socket/websocket?vsn=2.0.0"
        async with connect(url, subprotocols=protocols) as socket, asyncio.timeout(30):
            for direction, frame in frames:
                if direction == ">":
                    await socket.send(frame)
                else:
                    assert re.sub(r'(?<="phx_ref":")[^"]+', "...", await socket.recv()) == frame
            assert json.loads(await socket.recv())[4]["status"] == "ok"  # the heartbeat


@pytest.mark.slow
def test_the_test_of_the_fastapi_page_passes(here, monkeypatch):
    pytest.importorskip("fastapi", reason="fastapi is not installed: pip install -e '.[dev]'")
    monkeypatch.setenv("DATABASE", ":memory:")
    command = [sys.executable, "-m", "pytest", "-W", "error", "-p", "no:hypothesispytest"]
    ran = subprocess.run(
        [*command, "test_rooms.py"], cwd=here, capture_output=True, text=True, check=False
    )
    assert "1 passed" in ran.stdout, ran.stdout + ran.stderr


@pytest.mark.slow
@async_test
async def test_the_application_for_django(here):
    pytest.importorskip("django", reason="django is not installed: pip install -e '.[dev]'")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", LOGIN), stdout=subprocess.PIPE
    )
    said, _ = await process.communicate()
    async with serving(here, "asgi:application") as (server,):
        cookie, expired, foreign = [f"sessionid={key}" for key in said.decode().split()]
        await check_cookies(server.port, cookie, expired, f"sessionid={32 * 'a'}", foreign)
        await shared_by(server.port, cookie, "1", "ann")
        async with browser(
            server.port, "/socket/websocket", additional_headers={"Cookie": cookie}
        ) as ann:
            await ann.join("room:1")
            script = await asyncio.create_subprocess_exec(sys.executable, "notify.py")
            assert await script.wait() == 0
            assert await ann.event("message") == {"text": "Your order has left."}
            await ann.join("user:1")
            assert await ann.push("user:2", "phx_join") == ("error", {"reason": "unauthorized"})
            view = await asyncio.create_subprocess_exec(sys.executable, "-c", LOGOUT, cookie)
            assert await view.wait() == 0
            await asyncio.wait_for(ann.line.wait_closed(), 30)
            assert ann.line.close_code == 3000


@pytest.mark.slow
@async_test
async def test_the_application_for_quart(here):
    quart = pytest.importorskip("quart", reason="quart is not installed: pip install -e '.[dev]'")

    def sign(secret, user):
        app = quart.Quart(__name__)
        app.secret_key = secret
        return app.session_interface.get_signing_serializer(app).dumps({"user": user})

    async with serving(here, "site_app:app") as (server,):
        await check_signed_cookies(server.port, sign)
        _, cookie = await asyncio.to_thread(ask, server.port, "/login/ann", "POST")
        await shared_by(server.port, cookie, "ann", "Ann")
