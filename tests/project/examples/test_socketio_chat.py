"""The chat of examples/socketio_chat: uvicorn workers on one port, with real clients."""

import json
import os
import shutil
import signal
from typing import Any

import pytest

pytest.importorskip("socketio", reason="python-socketio is not installed: pip install -e '.[dev]'")
pytest.importorskip("aiohttp", reason="aiohttp is not installed: pip install -e '.[dev]'")

import aiohttp
import socketio

from tests.integrations.asgi.workers import workers
from tests.project.examples.browser import WAIT_S, browser
from tests.project.examples.page import (
    MARKUP,
    check_page,
    log_in,
    needs_chromium,
    shows,
    web_process_of,
)
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.processes.cluster import suspend

pytestmark = [pytest.mark.net, pytest.mark.slow]

COMMAND = ("examples.socketio_chat", "--workers", "3", "--port", "{port}")
SERVER = (
    *("uvicorn", "--workers", "3", "--port", "{port}", "--log-level", "warning"),
    "examples.socketio_chat.app:app",
)
"""What the command starts once npm has installed the client of the page."""


class Page:
    """What the page of a visitor shows."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.sio = socketio.AsyncClient(reconnection_delay=0.1, reconnection_delay_max=0.1)
        self.worker = 0
        self.online: list[dict[str, Any]] = []
        self.said: list[tuple[str, str]] = []
        self.sio.on("connect", self._enter)
        self.sio.on("people", lambda people: self.online.__setitem__(slice(None), people))
        self.sio.on("said", lambda said: self.said.append((said["name"], said["text"])))

    async def _enter(self) -> None:
        self.worker = await self.sio.call("enter", self.name, timeout=WAIT_S)

    async def connect(self, port: int) -> None:
        url = f"http://127.0.0.1:{port}"
        await self.sio.connect(url, transports=["websocket"], wait_timeout=WAIT_S)
        await until(lambda: self.worker, timeout=WAIT_S)

    async def sees(self, *names: str) -> None:
        await until(
            lambda: sorted(person["name"] for person in self.online) == sorted(names),
            timeout=WAIT_S,
        )


@async_test
async def test_pages_of_all_workers_share_presence_and_messages() -> None:
    names = [f"v{number}" for number in range(8)]
    pages = [Page(name) for name in names]
    async with workers(1, SERVER) as (server,):
        try:
            await pages[0].connect(server.port)
            suspend(pages[0].worker)  # so that another worker takes the next
            try:
                await pages[1].connect(server.port)
            finally:
                os.kill(pages[0].worker, signal.SIGCONT)
            for page in pages[2:]:
                await page.connect(server.port)
            await pages[0].sio.call("enter", "v0", timeout=WAIT_S)  # twice is listed once
            for page in pages:
                await page.sees(*names)
            assert await pages[0].sio.call("say", " hello ", timeout=WAIT_S) == len(pages)
            for page in pages:
                await until(lambda page=page: page.said == [("v0", "hello")], timeout=WAIT_S)
            for junk in (None, 7, {"x": 1}, ""):
                assert await pages[1].sio.call("say", junk, timeout=WAIT_S) == len(pages)

            # Those of a killed worker are gone, and come back on others.
            died, survivor = pages[0].worker, pages[1]
            assert survivor.worker != died
            os.kill(died, signal.SIGKILL)
            await until(
                lambda: all(person["pid"] != died for person in survivor.online), timeout=WAIT_S
            )
            for page in pages:
                await page.sees(*names)
        finally:
            for page in pages:
                await page.sio.disconnect()


@pytest.mark.nightly
@async_test
async def test_page_that_disconnects_before_its_enter_is_handled_is_not_listed() -> None:
    command = ("uvicorn", "--port", "{port}", "examples.socketio_chat.app:app")
    async with workers(1, command) as (server,), aiohttp.ClientSession() as http:
        url = f"http://127.0.0.1:{server.port}/socket.io/?EIO=4&transport=polling"
        opened = await (await http.get(url)).text()
        url += f"&sid={json.loads(opened[1:])['sid']}"
        for packets in ("40", '42["enter","Bob"]\x1e41'):  # connect; enter and disconnect together
            assert await (await http.post(url, data=packets)).text() == "OK"
        ann = Page("Ann")
        try:
            await ann.connect(server.port)
            await ann.sees("Ann")
        finally:
            await ann.sio.disconnect()


@pytest.mark.nightly
@pytest.mark.outside
@needs_chromium
@pytest.mark.skipif(not shutil.which("npm"), reason="npm is not installed: apt-get install npm")
@pytest.mark.usefixtures("machine_network")
@async_test
async def test_one_command_shows_the_chat_in_a_browser() -> None:
    async with workers(1, COMMAND) as (server,), browser() as chromium:
        ann, bob = [await log_in(chromium, server.port, name) for name in ("Ann", MARKUP)]
        await shows(ann, "#people b", [MARKUP, "Ann (you)"].__eq__)
        await bob.type(MARKUP)
        await shows(ann, ".message p", [MARKUP].__eq__)
        await check_page(ann)
        killed = await web_process_of(bob)
        os.kill(killed, signal.SIGKILL)
        now = [f"web process {await web_process_of(tab, other_than=killed)}" for tab in (bob, ann)]
        await shows(ann, "#people small", now.__eq__)
