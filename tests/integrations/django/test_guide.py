"""The programs of docs/guide/django.md."""

import asyncio
import os
import re
import subprocess
import sys
from runpy import run_path
from types import SimpleNamespace
from typing import Final

import pytest
from channels.testing import WebsocketCommunicator
from django.conf import settings
from django.test import override_settings

from crdtpubsub import Node
from tests.project.pages import programs
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.processes.cluster import STRICT, without_slowness

pytestmark = pytest.mark.net

PAGE: Final = "docs/guide/django.md"


def without_settings(**variables):
    environ = {key: text for key, text in os.environ.items() if key != "DJANGO_SETTINGS_MODULE"}
    return {**environ, **variables}


@pytest.mark.slow
def test_the_test_of_the_page_passes(tmp_path):
    name = "test_chat.py"
    (tmp_path / name).write_text(programs("docs/guide/testing.md")[name], "utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", name]
    subprocess.run(command, cwd=tmp_path, env=without_settings(), check=True, timeout=60)


@pytest.mark.slow
@async_test
async def test_settings_consumer_and_service_work_together(tmp_path):
    for name, text in programs(PAGE).items():
        (tmp_path / name).write_text(text, "utf-8")
    project = run_path(str(tmp_path / "settings.py"))
    assert set(project["INSTALLED_APPS"]) <= set(settings.INSTALLED_APPS)  # see test_isolation.py
    chat = run_path(str(tmp_path / "consumers.py"))["Chat"].as_asgi()

    async def notify(*arguments, **variables):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, *STRICT, *arguments),
            cwd=tmp_path,
            env=without_settings(**variables),
            stderr=subprocess.PIPE,
        )
        errors = without_slowness((await process.communicate())[1].decode())
        assert process.returncode == 0, errors
        return errors

    with override_settings(CHANNEL_LAYERS=project["CHANNEL_LAYERS"]):
        browsers = []
        for online in (["ann"], ["ann", "bob"]):
            browsers.append(browser := WebsocketCommunicator(chat, "/"))
            browser.scope["user"] = SimpleNamespace(username=online[-1])
            await browser.connect(timeout=WAIT_S)
            assert sorted(await browser.receive_json_from(timeout=WAIT_S)) == online
        keyless = re.sub(r"secret_key=.*\]", "", programs(PAGE)["notify.py"]).replace("new", "no")
        (warning,) = (await notify("-c", keyless)).splitlines()  # logging is not configured
        assert "SECRET_KEY differs" in warning
        assert await notify("notify.py", SHOP_SECRET_KEY=settings.SECRET_KEY) == ""
        for browser in browsers:
            assert await browser.receive_json_from(timeout=WAIT_S) == "new prices"
        await browsers[1].send_to("{")
        with pytest.raises(ValueError, match="Expecting property name"):
            await browsers[1].wait(timeout=WAIT_S)
        people = (await Node.shared()).scope("people")
        assert [member.meta for member in people.members("lobby")] == ["ann"]
        await browsers[0].disconnect(timeout=WAIT_S)
        assert not people.members("lobby")


@async_test
async def test_logout_recipe_closes_the_sockets_of_one_user(tmp_path):
    name = "consumers.py"
    (tmp_path / name).write_text(programs("docs/guide/browsers/logout.md")[name], "utf-8")
    recipe = run_path(str(tmp_path / name))
    ann, bob = browsers = [WebsocketCommunicator(recipe["Chat"].as_asgi(), "/") for _ in range(2)]
    for number, browser in enumerate(browsers):
        browser.scope["user"] = SimpleNamespace(pk=number, is_authenticated=True)
        await browser.connect(timeout=WAIT_S)
    anonymous = WebsocketCommunicator(recipe["Chat"].as_asgi(), "/")
    anonymous.scope["user"] = SimpleNamespace(pk=None, is_authenticated=False)
    assert not (await anonymous.connect(timeout=WAIT_S))[0]
    await recipe["disconnect_user"](0)
    assert await ann.receive_output(WAIT_S) == {"type": "websocket.close", "code": 3000}
    assert bob.output_queue.empty()
    for browser in (*browsers, anonymous):
        await browser.disconnect(timeout=WAIT_S)
