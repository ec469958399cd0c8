"""The chat room of examples/chat: four uvicorn workers on one port, and a browser."""

import asyncio
import json
import os
import signal
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final
from urllib.request import urlopen

import pytest

for needed in ("starlette", "uvicorn", "websockets"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[examples]'")

from tests.integrations.asgi.client import Browser  # noqa: E402
from tests.integrations.asgi.client import browser as connected  # noqa: E402
from tests.integrations.asgi.workers import workers  # noqa: E402
from tests.project.examples.browser import HIDE, browser  # noqa: E402
from tests.project.examples.page import (  # noqa: E402
    MARKUP,
    check_page,
    log_in,
    needs_chromium,
    shows,
    web_process_of,
)
from tests.support.coroutines import async_test  # noqa: E402
from tests.support.processes.cluster import suspend  # noqa: E402

pytestmark = [pytest.mark.net, pytest.mark.slow]

ROOT: Final = Path(__file__).resolve().parents[3]
CLIENT: Final = ROOT / "examples/chat/node_modules/phoenix"
WAIT_S: Final = 60.0
COMMAND: Final = (
    *("uvicorn", "--workers", "4", "--port", "{port}", "--log-level", "warning"),
    "examples.chat.app:app",
)


def fetch(port: int, path: str) -> Any:
    """Return the body of a page of the application."""
    with urlopen(f"http://127.0.0.1:{port}{path}", timeout=WAIT_S) as answer:
        return answer.read()


@async_test
async def test_workers_of_the_example_share_a_room() -> None:
    async with workers(1, COMMAND) as (server,), AsyncExitStack() as stack:

        async def visit() -> Browser:
            return await stack.enter_async_context(connected(server.port, "/socket/websocket"))

        assert b"/phoenix/phoenix.mjs" in await asyncio.to_thread(fetch, server.port, "/client.js")
        ann = await visit()
        await ann.join("lobby", name="Ann")
        worker = ann.people["Ann"][0]["pid"]
        suspend(worker)  # so that another worker accepts the next browser
        try:
            bob = await visit()
        finally:
            os.kill(worker, signal.SIGCONT)  # before the join: a long pause makes Ann rejoin
        await bob.join("lobby", name="Bob")
        for one in (ann, bob):
            await one.until(lambda one=one: one.people.keys() == {"Ann", "Bob"})
        assert bob.people["Bob"][0]["pid"] != worker
        assert await ann.push("lobby", "message", {"text": "hi"}) == ("ok", {})
        assert await bob.event("message") == {"text": "hi", "from": "Ann"}
        assert await bob.push("lobby", "away", {"away": True}) == ("ok", {})
        await ann.until(lambda: ann.people["Bob"][0]["away"] is True)
        online = json.loads(await asyncio.to_thread(fetch, server.port, "/online"))["online"]
        assert online == ann.people


@pytest.mark.nightly
@pytest.mark.outside
@needs_chromium
@pytest.mark.skipif(
    not CLIENT.exists(),
    reason="phoenix is not installed: npm install --no-save --prefix examples/chat phoenix",
)
@async_test
async def test_two_browsers_share_presence_and_messages() -> None:
    command = ("examples.chat", "--port", "{port}")
    async with workers(1, command) as (server,), browser() as chromium:
        ann, bob = [await log_in(chromium, server.port, name) for name in ("Ann", MARKUP)]
        await shows(ann, "#people b", [MARKUP, "Ann (you)"].__eq__)
        await shows(bob, "#people b", [f"{MARKUP} (you)", "Ann"].__eq__)

        await ann.type("Good morning!")
        await shows(bob, ".message p", ["Good morning!"].__eq__)
        await bob.type(MARKUP)
        await shows(ann, ".message:not(.me) p", [MARKUP].__eq__)
        await check_page(ann)

        # The page reports a message that the server rejects.
        await bob.eval(r"text.value = '\ud800'; compose.requestSubmit()")
        await shows(bob, ".note:last-child", ["not sent (invalid payload): \ud800"].__eq__)

        # If a worker dies, its browsers reconnect to the others, even in a hidden tab.
        await bob.eval(HIDE)
        killed = await web_process_of(bob)
        os.kill(killed, signal.SIGKILL)
        for tab in (ann, bob):
            await web_process_of(tab, other_than=killed)
        await shows(ann, "#people b", [MARKUP, "Ann (you)"].__eq__)

        # A reload joins again, and a closed tab is reported after the grace period.
        await bob.eval("void setTimeout(() => location.reload())")
        await shows(bob, ".message p", [].__eq__)
        await shows(bob, "#people b", [f"{MARKUP} (you)", "Ann"].__eq__)
        closed_at = time.monotonic()
        await bob.ask("Page.close")
        await shows(ann, "#people b", ["Ann (you)"].__eq__)
        assert time.monotonic() - closed_at >= 3
        await shows(ann, ".note:last-child", [f"{MARKUP} left"].__eq__)
