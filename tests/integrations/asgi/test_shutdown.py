"""A server that stops lets `on_leave` finish, and its node leaves the cluster."""

import asyncio
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from typing import Final

import pytest

from crdtpubsub import Node
from crdtpubsub.asgi import Presence, PushError, TestClient, shutdown
from tests.integrations.asgi.client import browser
from tests.integrations.asgi.direct import Raw, site
from tests.integrations.asgi.workers import WAIT_S, workers
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.processes.cluster import ROOT

pytestmark = pytest.mark.net

GUNICORN: Final = ("gunicorn", "--bind", "127.0.0.1:{port}", "-k", "uvicorn.workers.UvicornWorker")
SERVERS: Final = {
    "uvicorn": ("uvicorn", "--port", "{port}"),
    "uvicorn with workers": ("uvicorn", "--workers=2", "--port", "{port}"),
    "gunicorn with uvicorn": GUNICORN,
    "daphne": ("daphne", "-p", "{port}"),
    "granian": ("granian", "--interface", "asgi", "--port", "{port}"),
}
"""Hypercorn is missing: it waits for its open connections before it stops."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "app"),
    [
        ("uvicorn", "wrapped"),
        ("daphne", "mounted"),
        pytest.param("uvicorn", "mounted", marks=pytest.mark.nightly),
        pytest.param("uvicorn with workers", "with_node_lifespan", marks=pytest.mark.nightly),
        pytest.param("gunicorn with uvicorn", "mounted", marks=pytest.mark.nightly),
        pytest.param("granian", "wrapped", marks=pytest.mark.nightly),
        pytest.param("granian", "mounted", marks=pytest.mark.nightly),
    ],
)
@async_test
async def test_sigterm_finishes_on_leave_and_is_no_crash(name, app, tmp_path):
    program = SERVERS[name][0]
    pytest.importorskip(program, reason=f"{program} is not installed: pip install -e '.[nightly]'")
    command = (*SERVERS[name], f"tests.integrations.asgi.last_seen:{app}")
    async with workers(1, command, tmp_path) as (server,), AsyncExitStack() as stack:
        node = await stack.enter_async_context(Node.from_env())
        leaves = await stack.enter_async_context(node.subscribe("web:leaves"))
        # The first has nothing to wait for, which must not end the wait for the others.
        for user in (None, "ann", "bob"):
            tab = await stack.enter_async_context(browser(server.port, "/socket/websocket"))
            if user is not None:
                await tab.join("room", name=user)
        await node.wait_for("web:room", 2, timeout=WAIT_S)
        await server.end(signal.SIGTERM)
        assert sorted((tmp_path / "leaves").read_text("utf-8").split()) == ["ann", "bob"]
        assert {(await leaves.get(timeout=WAIT_S)).data["key"] for _ in range(2)} == {"ann", "bob"}
        await until(lambda: all(peer.state == "down" for peer in node.peers()))
        assert node.peers() == ()


@pytest.mark.tcp("its two sites are separate clusters")
@async_test
async def test_on_leave_ends_before_the_lifespan_of_a_wrapped_application():
    steps: list[str] = []

    async def on_leave(_):
        await asyncio.sleep(0.01)
        steps.append("on_leave")

    async def app(_scope, receive, _send):
        steps.append((await receive())["type"])

    async def stop():
        return {"type": "lifespan.shutdown"}

    async with (
        site(on_leave=on_leave) as (sockets, _),
        site() as (other, _),
        Raw(sockets, "ann") as ann,
        TestClient(other, token="bob") as bob,
    ):
        await ann.join("room")
        await sockets.wrap(app, "/socket")({"type": "lifespan"}, stop, None)
        assert steps == ["on_leave", "lifespan.shutdown"]
        await until(lambda: ann.close_code == 1012)
        await bob.join("room")  # another server may run in this event loop


@pytest.fixture
def short_wait(monkeypatch, fresh_throttles):
    monkeypatch.setattr(shutdown, "LEAVE_S", 0.01)


@pytest.mark.usefixtures("short_wait")
def test_event_loop_that_ends_waits_only_briefly_for_on_leave(caplog):
    async def main():
        began = asyncio.Event()

        async def on_leave(_):
            began.set()
            await asyncio.Event().wait()

        async with site(on_leave=on_leave) as (sockets, _):
            client = await TestClient(sockets, token="ann").__aenter__()
            await client.join("room")
            await client.leave("room")
            await began.wait()

    asyncio.run(main())
    assert caplog.text.count("on_leave has not finished") == 1


IN_A_THREAD: Final = """
import asyncio, threading
from crdtpubsub import Node
from crdtpubsub.asgi import Channels, Presence, TestClient

async def authorize(join):
    return Presence("ann")

async def serve():
    async with Node() as node:
        started.set()
        threading.main_thread().join()
        async with TestClient(Channels(authorize, node=node)) as ann:
            await ann.join("room")
            print("joined")

started = threading.Event()
threading.Thread(target=asyncio.run, args=[serve()]).start()
started.wait()
"""


def test_server_in_a_thread_outlives_the_main_thread():
    command = [sys.executable, "-c", IN_A_THREAD]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.stdout == "joined\n", ran.stderr


WITHOUT_THREADING_HOOK: Final = """
import asyncio, concurrent.futures.thread, threading
from crdtpubsub.asgi import Channels, Presence, TestClient

del threading._register_atexit

async def authorize(join):
    return Presence("ann")

async def on_leave(leave):
    print("left", flush=True)

async def connect():
    ann = await TestClient(Channels(authorize, on_leave=on_leave)).__aenter__()
    await ann.join("room")
    return ann

ann = asyncio.new_event_loop().run_until_complete(connect())  # the loop stops, as that of Daphne
"""


def test_on_leave_runs_at_exit_without_the_hook_of_threading():
    command = [sys.executable, "-c", WITHOUT_THREADING_HOOK]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.stdout == "left\n", ran.stderr
    assert ran.stderr.count("cannot find threading._register_atexit, so on_leave") == 1


@async_test
async def test_join_during_a_drain_is_refused_without_a_traceback(caplog):
    async def authorize(join):
        await node.drain()
        return Presence("ann")

    async with site(authorize=authorize) as (sockets, node), TestClient(sockets) as ann:
        with pytest.raises(PushError, match="shutting down"):
            await ann.join("room")
    assert not caplog.text
