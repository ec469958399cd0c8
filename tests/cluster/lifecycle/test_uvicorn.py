"""uvicorn ends its process with `SIGTERM`, which skips `atexit`. Its nodes still leave."""

import asyncio
import signal
import subprocess
import sys
from typing import Final

import pytest

from crdtpubsub import Node
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until
from tests.support.processes.cluster import ROOT

pytest.importorskip("uvicorn", reason="uvicorn is not installed: pip install -e '.[dev]'")

pytestmark = pytest.mark.net

PROGRAM: Final = """
import asyncio, signal, sys, uvicorn
from crdtpubsub import Node

async def app(scope, receive, send):
    global node
    await receive()
    node = await Node.shared()
    await send({"type": "lifespan.startup.complete"})
    await node.client().join("ready")
    await receive()
    await node.publish("news", "shutdown")
    await send({"type": "lifespan.shutdown.complete"})

async def main():
    count = 2 if "two servers" in sys.argv else 1
    configs = [uvicorn.Config(app, port=0, log_level="error") for _ in range(count)]
    await asyncio.gather(*[uvicorn.Server(config).serve() for config in configs])
    await node.publish("news", "after the server")

if "own handler" in sys.argv:
    signal.signal(signal.SIGTERM, lambda *_: None)
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "expected", "code"),
    [
        ("default", ["shutdown"], -signal.SIGTERM),
        ("two servers", ["shutdown"] * 2, -signal.SIGTERM),
        ("own handler", ["shutdown", "after the server"], 0),
    ],
)
@async_test
async def test_node_works_until_the_process_ends_and_then_leaves(case, expected, code) -> None:
    async with Node() as node, node.subscribe("news") as news, asyncio.timeout(4 * WAIT_S):
        server = await asyncio.create_subprocess_exec(sys.executable, "-c", PROGRAM, case, cwd=ROOT)
        try:
            await node.wait_for("ready", expected.count("shutdown"))
        finally:
            server.terminate()
            await server.wait()
        assert server.returncode == code
        assert [(await news.get()).data for _ in expected] == expected
        await until(lambda: all(peer.state == "down" for peer in node.peers()))
        assert node.peers() == ()


LEADER: Final = """
import asyncio, signal, uvicorn
from crdtpubsub import Node
from crdtpubsub.coordination import Election

async def job():
    signal.raise_signal(signal.SIGTERM)
    await asyncio.sleep(3600)

async def lead():
    async with Election(await Node.shared(), "cron", grace_s=600) as election:
        await election.run(job)

async def app(scope, receive, send):
    global task
    await receive()
    task = asyncio.create_task(lead())
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await send({"type": "lifespan.shutdown.complete"})

uvicorn.run(app, port=0, log_level="error")
"""


def test_exit_does_not_wait_for_a_job_on_the_event_loop_that_it_blocks() -> None:
    command = [sys.executable, "-c", LEADER]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (-signal.SIGTERM, "")


WITHOUT_CAPTURED_SIGNALS: Final = """
import inspect, signal, uvicorn, uvicorn.server
from crdtpubsub import Node

source = inspect.getsource(uvicorn.server).replace("_captured_signals", "_signals")
exec(source, vars(uvicorn.server))
uvicorn.Server = uvicorn.server.Server

async def app(scope, receive, send):
    await receive()
    async with Node(), Node():
        await send({"type": "lifespan.startup.complete"})
        signal.raise_signal(signal.SIGTERM)
        await receive()
    print("closed", flush=True)
    await send({"type": "lifespan.shutdown.complete"})

uvicorn.Server(uvicorn.Config(app, port=0, log_level="error")).run()
"""


def test_server_without_its_list_of_signals_is_one_warning() -> None:
    command = [sys.executable, "-c", WITHOUT_CAPTURED_SIGNALS]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stdout) == (-signal.SIGTERM, "closed\n"), ran.stderr
    assert ran.stderr.count("cannot find uvicorn.Server._captured_signals, so SIGTERM") == 1
