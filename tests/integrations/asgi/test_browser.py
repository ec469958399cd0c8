"""The npm package `phoenix` in a real browser, and three workers behind a balancer."""

import asyncio
import json
import os
import re
import shutil
import signal
import sqlite3
import sys
import time
from contextlib import asynccontextmanager, closing
from typing import Any, Final

import pytest

for needed in ("starlette", "uvicorn", "websockets"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[dev]'")

from crdtpubsub import Node  # noqa: E402
from tests.integrations.asgi.app import PHOENIX, ROOT  # noqa: E402
from tests.integrations.asgi.workers import UVICORN, balancer, workers  # noqa: E402
from tests.project.examples.browser import HIDE, browser, installed  # noqa: E402
from tests.project.examples.page import evaluates  # noqa: E402
from tests.project.pages import save_programs, snippets  # noqa: E402
from tests.support.coroutines import async_test  # noqa: E402
from tests.support.processes.cluster import suspend  # noqa: E402

pytestmark = [
    pytest.mark.outside,
    pytest.mark.net,
    pytest.mark.skipif(
        not installed(), reason="chromium is not installed: apt-get install chromium"
    ),
    pytest.mark.skipif(
        not PHOENIX.exists(),
        reason="phoenix is not installed: npm install --no-save --prefix examples/chat phoenix",
    ),
    pytest.mark.slow,
]

WAIT_S: Final = 60.0

JOIN: Final = """(() => {
  const said = window.said = { messages: [], arrived: [], absent: [], replies: [], closed: [],
                               refused: 0, handshakes: [] }
  window.token = PARAMS.token
  const socket = window.socket = new Socket(URL, { params: PARAMS, reconnectAfterMs: () => 50,
      rejoinAfterMs: () => 50, authToken: token && (() => token), reconnectWhenHidden: true })
  const channel = window.channel = socket.channel("room:1", PARAMS)
  const presence = window.presence = new Presence(channel)
  presence.onJoin((key, before) => { if (!before) said.arrived.push(key) })
  presence.onLeave((key, current) => { if (!current.metas.length) said.absent.push(key) })
  channel.on("message", (message) => said.messages.push(message))
  channel.on("file", (bytes) => said.messages.push([...new Uint8Array(bytes)]))
  channel.onClose((payload) => said.closed.push(payload))
  channel.join().receive("error", ({ reason }) => said.refused = reason)
  socket.onOpen(() => said.handshakes.push("accepted"))
  socket.onError(() => said.handshakes.push("failed"))
  socket.connect()
})()"""
ONLINE: Final = """Object.fromEntries(presence.list((key, { metas }) => [key, metas]))"""


class Page:
    """A tab in which a user has joined the room."""

    def __init__(self, tab):
        self.tab = tab

    async def online(self):
        """Return who is online: key -> name and worker of each connection."""
        found = await self.tab.eval(ONLINE)
        return {key: [(one["name"], one["worker"]) for one in found[key]] for key in found}

    async def said(self):
        """Return what the page has noted."""
        found: dict[str, Any] = await self.tab.eval("said")
        return found

    async def until(self, read, holds):
        """Wait until that holds for what is read."""
        deadline = time.monotonic() + WAIT_S
        while not holds(found := await read(self)):
            assert time.monotonic() < deadline, found
            await asyncio.sleep(0.02)
        return found

    async def sees(self, people):
        """Wait for that list."""
        wanted = {key: sorted(metas) for key, metas in people.items()}
        await self.until(
            Page.online,
            lambda found: {key: sorted(metas) for key, metas in found.items()} == wanted,
        )

    async def shows(self, selector, *texts):
        """Wait until an element has one of these texts."""
        expression = f"document.querySelector({selector!r})?.textContent"
        await self.until(lambda _: self.tab.eval(expression), lambda found: found in texts)

    async def wait_for_messages(self, count):
        """Wait for `count` messages, and return all."""
        found = await self.until(Page.said, lambda said: len(said["messages"]) >= count)
        messages: list[Any] = found["messages"]
        return messages

    async def push(self, event, payload):
        """Push an event; `payload` is JavaScript."""
        await self.tab.eval(
            f"void channel.push({event!r}, {payload})"
            ".receive('ok', () => said.replies.push('ok'))"
            ".receive('error', ({ reason }) => said.replies.push(reason))"
        )


class Site:
    """The browser, and the workers behind their balancer."""

    def __init__(self, chromium, servers, front):
        self.chromium = chromium
        self.workers = servers
        self.front = front

    async def visit(self, worker, host="127.0.0.1", path="/socket", **params):
        """Open a page, and join with these parameters through that worker."""
        tab = await self.chromium.tab(f"http://{host}:{self.front.port}/")
        return await self.join(tab, worker, path, **params)

    async def join(self, tab, worker, path="/socket", **params):
        """Join from a page that is loading, and wait until its first handshake has ended."""
        deadline = time.monotonic() + WAIT_S
        while await tab.eval("typeof Socket") != "function":
            assert time.monotonic() < deadline
            await asyncio.sleep(0.02)
        self.front.preferred = worker
        url = f"ws://127.0.0.1:{self.front.port}{path}"
        await tab.eval(JOIN.replace("PARAMS", json.dumps(params)).replace("URL", f"{url!r}"))
        page = Page(tab)
        await page.until(Page.said, lambda said: said["handshakes"])
        return page


@asynccontextmanager
async def site(command=UVICORN, cwd=ROOT):
    """Three workers, one port and a browser."""
    async with (
        workers(3, command, cwd) as servers,
        balancer(servers) as front,
        browser() as chromium,
    ):
        yield Site(chromium, servers, front)


@async_test
async def test_users_on_three_workers_share_a_room():
    async with site() as here:
        one, two, three = here.workers
        ann = await here.visit(one, name="Ann")
        bob = await here.visit(two, name="Bob")
        people = {"ann": [("Ann", one.pid)], "bob": [("Bob", two.pid)]}
        await ann.sees(people)
        await bob.sees(people)

        # A message arrives once, unchanged, with its true sender.
        text = "Grüße <img src=x onerror=alert(1)> \u2028 🎉"
        await ann.push("message", json.dumps({"text": text, "n": [0.1, 1e21], "from": "bob"}))
        await ann.push("file", "new Uint8Array([0, 255]).buffer")
        heard = [{"text": text, "n": [0.1, 1e21], "from": "ann"}, [0, 255]]
        assert await bob.wait_for_messages(2) == heard
        assert await ann.wait_for_messages(2) == heard

        # A second tab of a user is no second person, and a new name no absence.
        other = await here.visit(three, name="Ann")
        people["ann"].append(("Ann", three.pid))
        await bob.sees(people)
        await other.push("rename", '{ name: "Anna" }')
        people["ann"][1] = ("Anna", three.pid)
        await bob.sees(people)

        # A script publishes and ends.
        script = ("pub", "web:room:1", '{"text": "from a script"}', "--parse")
        command = (sys.executable, "-m", "crdtpubsub.cli", *script)
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)
        assert await process.wait() == 0
        assert (await bob.wait_for_messages(3))[2:] == [{"text": "from a script"}]

        # A refused user and a page of another origin get nothing.
        nobody = await here.visit(two)
        stranger = await here.visit(two, "localhost", name="Eve")
        await nobody.until(Page.said, lambda said: said["refused"] == "unauthorized")
        await ann.push("presence_diff", "{ joins: { x: { metas: [] } }, leaves: {} }")
        await ann.push("message", '{ text: "the last" }')
        replies = ["ok", "ok", "unknown event", "ok"]
        await ann.until(Page.said, lambda said: said["replies"] == replies)
        assert (await bob.wait_for_messages(4))[3:] == [{"text": "the last", "from": "ann"}]
        assert set((await stranger.said())["handshakes"]) == {"failed"}
        for page in (nobody, stranger):
            assert (await page.said())["messages"] == []
            assert await page.online() == {}
            await page.tab.eval("void socket.disconnect()")
        await bob.sees(people)
        assert (await bob.said())["absent"] == []

        # The users of a worker that is killed come back by themselves, and are listed once; and
        # those of one that is stopped.
        here.front.preferred = three
        os.kill(one.pid, signal.SIGKILL)
        people["ann"] = [("Anna", three.pid), ("Ann", three.pid)]
        await bob.sees(people)
        await two.end(signal.SIGTERM)
        people["bob"] = [("Bob", three.pid)]
        for page in (ann, bob, other):
            await page.sees(people)
        await bob.push("message", '{ text: "still here" }')
        assert (await ann.wait_for_messages(5))[4:] == [{"text": "still here", "from": "bob"}]


TOKEN_PAGE: Final = """void (async () => {
  const issue = (seconds) => `ann,tab,${Date.now() / 1000 + seconds}`
  const answers = [() => issue(-1)] // for the next calls of fetchToken; after those, a valid token
  const counts = { fetches: 0, opens: 0, refusals: 0 }
  async function fetchToken() {
    counts.fetches++
    return answers.length ? answers.shift()() : issue(86400)
  }
  RECIPE
  socket.rejoinAfterMs = () => 20
  socket.onOpen(() => counts.opens++)
  socket.onMessage(({ payload }) => { if (payload.status === "error") counts.refusals++ })
  const channels = {}
  Object.assign(window, {
    issue, answers, counts, socket,
    enter: (...topics) => topics.forEach((topic) => { channels[topic] = join(topic) }),
    expire: () => { token = issue(-1); socket.conn.close(3000) },
    states: () => Object.fromEntries(Object.entries(channels).map(([k, v]) => [k, v.state])),
  })
})()"""
"""The recipe of jwt.md, in a page whose first token has expired before its first join."""


@async_test
async def test_page_of_the_guide_refreshes_its_token_once(tmp_path):
    recipe = snippets("examples/recipes/jwt.md", "js")[0]
    command = ("uvicorn", "--port", "{port}", "tests.integrations.asgi.logins:app")
    async with workers(1, command, tmp_path) as (server,), browser() as chromium:

        async def open_page():
            tab = await chromium.tab(f"http://127.0.0.1:{server.port}/")
            await evaluates(tab, "typeof Socket === 'function'")
            await tab.eval(TOKEN_PAGE.replace("RECIPE", recipe))
            await evaluates(tab, "window.counts?.opens === 1")
            return tab

        async def step(tab, script, fetches, opens, **states):
            """Run the script, and wait for these states after so many more fetches and opens."""
            await tab.eval(f"counts.fetches = counts.opens = counts.refusals = 0; {script}; null")
            expected = [fetches, opens, states]
            await evaluates(tab, "[counts.fetches, counts.opens, states()]", expected.__eq__)

        tab, both = await open_page(), {"a": "joined", "b": "joined"}
        # The refresh is so slow that both topics are refused several times meanwhile.
        slow = """answers.push(() => new Promise((resolve) =>
          socket.onMessage(() => counts.refusals >= 6 && resolve(issue(86400)))))"""
        await step(tab, f"{slow}; enter('a', 'b')", 1, 1, **both)
        # The computer has slept. The first refresh fails, because the network is still down.
        await step(tab, "answers.push(() => { throw Error('offline') }); expire()", 2, 2, **both)
        # The refreshed token expires at once, but a minute passes before the page has reconnected.
        late = """answers.push(() => {
          const now = Date.now, ref = socket.onOpen(() => {
            socket.off([ref]); Date.now = () => now() + 61000 })
          return issue(-3600) })"""
        await step(tab, f"{late}; expire()", 2, 3, **both)

        tab, states = await open_page(), {"a": "joined", "forbidden": "closed", "banned": "closed"}
        short = "answers.push(() => issue(5))"  # the server ends this token; the next one lasts
        await step(tab, f"{short}; enter('a', 'forbidden', 'banned')", 2, 3, **states)
        await step(tab, "expire()", 1, 2, **states)
        await step(tab, "enter('forbidden')", 1, 1, **states)
        # After a logout, the page gives up.
        await step(tab, "answers.push(() => ''); expire()", 1, 2, **states | {"a": "closed"})


def save_page(guide, directory, probe=""):
    """Save the programs of a guide, and its page with `probe` at the end of its script."""
    save_programs(guide, directory)
    (html,) = re.findall(r"```html\n(.*?)```", (ROOT / guide).read_text("utf-8"), re.DOTALL)
    (static := directory / "static").mkdir()
    (static / "index.html").write_text(html.replace("</script>", f"{probe}</script>"), "utf-8")
    shutil.copy(PHOENIX / "phoenix.mjs", static)


@async_test
async def test_first_page_of_the_guide_shows_who_is_typing(tmp_path):
    save_page("docs/guide/browsers.md", tmp_path)
    command = ("uvicorn", "--port", "{port}", "--workers", "2", "chat:app")
    async with workers(1, command, tmp_path) as (server,), browser() as chromium:
        url = f"http://127.0.0.1:{server.port}/?user="
        ann, other_tab, bob = [Page(await chromium.tab(url + x)) for x in ("ann", "bob", "bob")]
        await ann.shows("#online", "Ann, Bob", "Bob, Ann")
        for page in (other_tab, bob):
            await page.shows("#online", "Ann, Bob", "Bob, Ann")
        record = "new MutationObserver(() => shown.push(typing.textContent))"
        for page in (ann, other_tab):
            await page.tab.eval(f"shown = []; {record}.observe(typing, {{ childList: true }})")
        await bob.tab.eval("document.forms[0].text.focus()")
        await bob.tab.ask("Input.insertText", text="<b>")
        await ann.until(lambda _: ann.tab.eval("shown"), lambda x: x == ["bob is typing", ""])
        await bob.tab.type("hi")
        for page in (ann, other_tab):
            await page.shows("#log", "bob: <b>hi\n")
        assert not any(await other_tab.tab.eval("shown"))


PAUSE_S: Final = 3.5
"""A node that was paused for this long reports a gap."""


@async_test
async def test_page_of_the_guide_reloads_what_it_missed(tmp_path, monkeypatch):
    pytest.importorskip("fastapi", reason="fastapi is not installed: pip install -e '.[dev]'")
    probe = "window.socket = socket; window.closes = 0; socket.onClose(() => closes++)\n"
    save_page("docs/guide/browsers/fastapi.md", tmp_path, probe)
    monkeypatch.setenv("SESSION_SECRET", "secret")
    lines: list[str] = []

    def store(text):
        """Store a message whose publication the page misses."""
        with closing(sqlite3.connect(tmp_path / "chat.db", isolation_level=None)) as db:
            db.execute("INSERT INTO messages VALUES (NULL, 'room:1', 'cron', ?)", (text,))
        lines.append(f"cron: {text}")

    command = ("uvicorn", "--port", "{port}", "rooms:app")
    async with workers(1, command, tmp_path) as (worker,), browser() as chromium, Node():
        store("before the page")
        page = Page(await chromium.tab(f"http://127.0.0.1:{worker.port}/?user=ann"))

        async def wait_for_text(selector, *expected):
            await page.shows(selector, "\n".join(expected))

        async def send(text):
            await page.tab.eval("document.forms[0].text.focus()")
            await page.tab.type(text)
            lines.append(f"ann: {text}")
            await wait_for_text("#log", *lines)

        await wait_for_text("#log", *lines)
        await wait_for_text("#online", "Ann")
        await send("<b>live</b>")

        suspend(worker.pid)
        try:
            store("during a pause of the worker")
            await asyncio.sleep(PAUSE_S)
        finally:
            os.kill(worker.pid, signal.SIGCONT)
        await wait_for_text("#log", *lines)
        await send("live again")
        assert await page.tab.eval("closes") == 0

        store("before a reconnect")
        await page.tab.eval(HIDE)
        await page.tab.eval("void socket.conn.close(4000)")
        await wait_for_text("#log", *lines)
        await wait_for_text("#online", "Ann")
