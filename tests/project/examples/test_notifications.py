"""examples/notifications, and the programs of docs/guide/browsers/notifications.md."""

import asyncio
import logging
import os
import re
import runpy
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from urllib.request import urlopen

import pytest

for needed in ("prometheus_client", "starlette", "uvicorn", "websockets"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[examples]'")

from crdtpubsub import Node, UnreachableError  # noqa: E402
from crdtpubsub.asgi import PushError, TestClient  # noqa: E402
from examples.notifications import app, send, store  # noqa: E402
from tests.integrations.asgi.workers import Balancer, workers  # noqa: E402
from tests.project.examples.browser import browser  # noqa: E402
from tests.project.examples.page import (  # noqa: E402
    MARKUP,
    check_page,
    needs_chromium,
    shows,
    web_process_of,
)
from tests.project.pages import ROOT, save_programs, snippets  # noqa: E402
from tests.support.coroutines import async_test  # noqa: E402
from tests.support.nodes import serving, until  # noqa: E402
from tests.support.processes.cluster import suspend  # noqa: E402

pytestmark = pytest.mark.net

PAGE = "docs/guide/browsers/notifications.md"
WAIT_S = 60.0
OFFLINE_S = 5.0
PAUSE_S = 3.5  # a worker that was paused for this long makes its pages rejoin


@pytest.fixture(autouse=True)
def _database(tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE", str(tmp_path / "notifications.db"))


async def run_python(*arguments, cwd=ROOT):
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=cwd, env=env)
    assert await process.wait() == 0


async def join(client, name):
    await client.join(f"user:{name}", {"name": name})


async def fetch(client, name, after):
    reply = await client.push(f"user:{name}", "fetch", {"after": after})
    return [(one["seq"], one["text"]) for one in reply["notifications"]], reply["more"]


def test_the_page_shows_the_code_of_the_example():
    (sql,), (script,) = snippets("examples/notifications/README.md", "sql"), snippets(PAGE, "js")
    assert sql.strip() == store.NEXT_SEQ.strip()
    client = (app.HERE / "client.js").read_text("utf-8")
    client = client.replace(", pid }", " }").replace("showConnected(pid)", "")
    assert "".join(script.split()) in "".join(client.split())


@async_test
async def test_only_the_user_gets_a_notification(crdtpubsub_cluster):
    async with TestClient(app.app) as ann, TestClient(app.app) as bob:
        await join(ann, "ann")
        await join(bob, "bob")
        with pytest.raises(PushError, match="unauthorized"):
            await bob.join("user:ann", {"name": "bob"})
        assert await asyncio.to_thread(send.notify, "ann", "hi") == 1
        assert await ann.receive("user:ann", "new") == {}
        assert await fetch(ann, "ann", 0) == ([(1, "hi")], False)
        assert await bob.receive_nothing("user:ann")
        assert await bob.receive_nothing("user:bob")
        assert await fetch(bob, "bob", 0) == ([], False)


@async_test
async def test_catch_up_returns_batches_after_the_cursor(crdtpubsub_cluster, monkeypatch):
    monkeypatch.setattr(app, "BATCH_SIZE", 2)
    for text in "abcd":
        store.add("ann", text)
        store.add("bob", text)
    async with TestClient(app.app) as ann:
        await join(ann, "ann")
        assert await fetch(ann, "ann", 1) == ([(2, "b"), (3, "c")], True)
        assert await fetch(ann, "ann", 3) == ([(4, "d")], False)
        for wrong in (None, "1", -1, 1.5, True, 2**63):
            with pytest.raises(PushError, match=r"after must be|invalid payload"):
                await fetch(ann, "ann", wrong)


def test_a_reader_beside_concurrent_writers_skips_nothing():
    seen = []
    with ThreadPoolExecutor(4) as pool:
        writes = [pool.submit(store.add, "ann", str(number)) for number in range(20)]
        while len(seen) < len(writes):
            is_finished = all(write.done() for write in writes)
            batch = store.read("ann", seen[-1]["seq"] if seen else 0, 3)
            assert batch or not is_finished
            seen += batch
    assert [one["seq"] for one in seen] == [*range(1, 21)]
    assert sorted(int(one["text"]) for one in seen) == [*range(20)]


def test_a_failed_publication_does_not_fail_the_job(monkeypatch, caplog):
    async def publish(*_, **__):
        raise UnreachableError("a worker is paused")

    monkeypatch.setattr(app.sockets, "publish", publish)
    assert send.notify("ann", "hi") == 1
    assert "a worker is paused" in caplog.text
    with pytest.raises(ValueError, match="at most 1000 characters"):
        send.notify("ann", "x" * 1001)
    assert store.read("ann", 0, 9) == [{"seq": 1, "text": "hi"}]


@async_test
async def test_online_users_are_listed_once(crdtpubsub_cluster, tmp_path):
    save_programs(PAGE, tmp_path)
    of_the_page = runpy.run_path(str(tmp_path / "online.py"))["online_users"]
    node = await Node.shared()
    async with TestClient(app.app) as ann, TestClient(app.app) as second_tab:
        await join(ann, "ann")
        await join(second_tab, "ann")
        async with TestClient(app.app) as bob:
            await join(bob, "bob")
            assert await of_the_page() == await app.online_users() == ["ann", "bob"]
        await until(lambda: "web:user:bob" not in node.channels())
        assert await of_the_page() == ["ann"]


def test_log_level_comes_from_the_environment(monkeypatch, caplog):
    caplog.set_level(logging.ERROR, "crdtpubsub")  # restores the level afterwards
    monkeypatch.setenv("LOG_LEVEL", "debug")
    app.configure_logging()
    assert logging.getLogger("crdtpubsub").level == logging.DEBUG
    monkeypatch.setenv("LOG_LEVEL", "loud")
    with pytest.raises(SystemExit, match=r"LOG_LEVEL must be .* got 'loud'"):
        app.configure_logging()


DJANGO = """
import sys
from types import SimpleNamespace

from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
from django.db import transaction
from examples.notifications import app, store

sys.modules["asgi"] = app
sys.modules["inbox"] = SimpleNamespace(add_notification=store.add)
import views

with transaction.atomic():
    views.order(SimpleNamespace(user=SimpleNamespace(pk="bob")))
    transaction.set_rollback(True)
assert views.order(SimpleNamespace(user=SimpleNamespace(pk="ann"))).status_code == 204
"""


@pytest.mark.slow
@async_test
async def test_django_view_publishes_only_after_a_commit(crdtpubsub_cluster, tmp_path):
    pytest.importorskip("django", reason="django is not installed: pip install -e '.[dev]'")
    save_programs(PAGE, tmp_path)
    async with TestClient(app.app) as tab:
        await join(tab, "ann")
        await join(tab, "bob")
        await run_python("-c", DJANGO, cwd=tmp_path)
        assert await tab.receive("user:ann", "new") == {}
        assert await tab.receive_nothing("user:bob")


class Network(Balancer):
    """The browser's route to the server, which the test can cut."""

    def __init__(self, servers):
        super().__init__(servers)
        self.is_offline = False
        self._writers = []

    async def forward(self, reader, writer):
        if self.is_offline:
            writer.transport.abort()
        else:
            self._writers.append(writer)
            await super().forward(reader, writer)

    def cut(self):
        self.is_offline = True
        for writer in self._writers:
            writer.transport.abort()


def scrape_workers(port):
    """Return the process ids of the workers that /metrics reports as up."""
    with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=WAIT_S) as answer:
        found = re.findall(
            r'^crdtpubsub_worker_up.*pid="(\d+)".* 1.0$', answer.read().decode(), re.MULTILINE
        )
    return {int(pid) for pid in found} - {os.getpid()}


async def three_workers(port, other_than=frozenset()):
    async with asyncio.timeout(WAIT_S):
        while True:
            found = await asyncio.to_thread(scrape_workers, port) - other_than
            if len(found) == 3:
                return found
            await asyncio.sleep(0.2)


MANUAL_TIMERS = """window.timers = []
window.setInterval = (callback, ms) => timers.push({ callback, ms })"""
"""The periodic fetch would hide a missing catch-up, so only the test triggers it."""


class Inbox:
    """Ann's page, its server, and what was sent to her."""

    def __init__(self, tab, server, network):
        self.tab = tab
        self.server = server
        self.network = network
        self.sent = []

    async def send(self, text):
        self.sent.append(text)
        await asyncio.to_thread(send.notify, "ann", text)

    async def store_only(self, count):
        """Commit notifications without an event."""
        for _ in range(count):
            self.sent.append(text := f"stored {len(self.sent)}")
            await asyncio.to_thread(store.add, "ann", text)

    async def write_until(self, stop):
        while not stop.is_set():
            await self.send(f"sent {len(self.sent)}")
            await asyncio.sleep(0.02)  # the rate of this writer

    async def go_offline(self):
        self.network.cut()
        await shows(self.tab, "#state", ["reconnecting"].__eq__)

    async def shows_each_once(self):
        stored = [one["text"] for one in store.read("ann", 0, 10**6)]
        assert sorted(stored) == sorted(self.sent)
        await shows(self.tab, ".message p", stored.__eq__)


@asynccontextmanager
async def open_inbox(chromium):
    """Start the example with its own command, and open Ann's page."""
    async with workers(1, ("examples.notifications", "--port", "{port}")) as (server,):
        network = Network([server])
        async with serving(network.forward) as port:
            await three_workers(server.port)
            inbox = Inbox(tab := await chromium.tab("about:blank"), server, network)
            await inbox.send("before the page")
            await tab.ask("Page.enable")
            await tab.ask("Page.addScriptToEvaluateOnNewDocument", source=MANUAL_TIMERS)
            await tab.ask("Page.navigate", url=f"http://127.0.0.1:{port}/?name=ann")
            await inbox.shows_each_once()
            yield inbox


needs_phoenix = pytest.mark.skipif(
    not app.PHOENIX.exists(),
    reason="phoenix is not installed: npm install --no-save --prefix examples/chat phoenix",
)


@pytest.mark.slow
@pytest.mark.outside
@needs_chromium
@needs_phoenix
@async_test
async def test_page_offline_during_a_rolling_restart_shows_each_notification_once():
    async with browser() as chromium, open_inbox(chromium) as inbox:
        server, stop = inbox.server, asyncio.Event()
        old_workers = await three_workers(server.port)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(2):  # they write before, during and after the outage
                tasks.create_task(inbox.write_until(stop))
            await shows(inbox.tab, ".message p", lambda texts: len(texts) > 10)
            await inbox.go_offline()
            server.process.send_signal(signal.SIGHUP)  # uvicorn replaces one worker at a time
            await asyncio.sleep(OFFLINE_S)
            inbox.network.is_offline = False
            await three_workers(server.port, old_workers)
            await web_process_of(inbox.tab)
            stop.set()
        await inbox.shows_each_once()
        inbox.sent.append("from the script")
        await run_python("-m", "examples.notifications.send", "ann", "from the script")
        await inbox.shows_each_once()


@pytest.mark.nightly
@pytest.mark.outside
@needs_chromium
@needs_phoenix
@async_test
async def test_page_recovers_notifications_without_an_event():
    async with browser() as chromium, open_inbox(chromium) as inbox:
        # The rejoin alone fetches every batch.
        await inbox.go_offline()
        await inbox.store_only(2 * app.BATCH_SIZE + 1)
        inbox.network.is_offline = False
        await inbox.shows_each_once()

        # A worker that was paused sends `phx_error`, and the page rejoins.
        worker = await web_process_of(inbox.tab)
        suspend(worker)
        try:
            await inbox.store_only(1)
            await asyncio.sleep(PAUSE_S)
        finally:
            os.kill(worker, signal.SIGCONT)
        await inbox.shows_each_once()

        # The publisher dies after its commit. Two fetches overlap.
        await inbox.store_only(1)
        await inbox.tab.eval("for (const { callback } of [...timers, ...timers]) callback()")
        await inbox.shows_each_once()
        await inbox.send("the last")
        await inbox.shows_each_once()

        other = await chromium.tab(f"http://127.0.0.1:{inbox.server.port}/?name={MARKUP}")
        await shows(other, "#people b", [f"{MARKUP} (you)", "ann"].__eq__)
        await asyncio.to_thread(send.notify, MARKUP, MARKUP)
        await shows(other, ".message p", [MARKUP].__eq__)
        await check_page(other)


@pytest.mark.slow
@pytest.mark.parametrize("example", ["notifications", "chat", "socketio_chat"])
def test_first_start_without_npm_names_it(example, tmp_path):
    ignored = shutil.ignore_patterns("node_modules")
    shutil.copytree(ROOT / "examples", tmp_path / "examples", ignore=ignored)
    ran = subprocess.run(
        [sys.executable, "-m", f"examples.{example}"], cwd=tmp_path, env={**os.environ, "PATH": ""},
        capture_output=True, text=True, timeout=WAIT_S, check=False,
    )  # fmt: skip
    assert ran.returncode == 1
    assert ran.stderr.startswith("the first start needs npm")
