"""The chat on broadcaster, with two servers and a real browser."""

from __future__ import annotations

import signal
from typing import Final

import pytest

from tests.integrations.asgi.workers import workers
from tests.project.examples.browser import browser, installed
from tests.project.examples.test_django_chat import shows
from tests.support.coroutines import async_test

pytestmark = [pytest.mark.net, pytest.mark.nightly]

COMMAND: Final = ("uvicorn", "--port", "{port}", "examples.broadcaster_chat.app:app")


@pytest.mark.skipif(not installed(), reason="chromium is not installed: apt-get install chromium")
@async_test
async def test_visitors_of_two_workers_share_a_room_until_one_worker_is_killed() -> None:
    async with workers(2, COMMAND) as (one, two), browser(installed() or "") as chromium:
        ann, bob = [await chromium.tab(f"http://127.0.0.1:{each.port}/") for each in (one, two)]
        for tab, name in ((ann, "Ann"), (bob, "Bob")):
            await shows(tab, "#state", "who are you?".__eq__)
            await tab.eval("document.getElementById('text').focus()")
            await tab.type(name)
        online = [f"Ann on worker {one.pid}", f"Bob on worker {two.pid}"]
        for tab in (ann, bob):
            await shows(tab, "#online", lambda text: text.splitlines() == online)
        await ann.type("Hello <b>Bob</b>")
        await shows(bob, "#talk", lambda text: "Hello <b>Bob</b>" in text)
        await one.end(signal.SIGKILL)
        await shows(bob, "#online", online[1].__eq__)
