"""A node works until the process of its server ends, and then leaves. uvicorn skips `atexit`."""

import asyncio
import signal

import pytest

from crdtpubsub import Node
from tests.contract.lifecycle.programs import TERMINATED, run
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.nodes import WAIT_S, until
from tests.support.processes.cluster import ROOT
from tests.support.systems import needs_linux

pytest.importorskip("uvicorn", reason="uvicorn is not installed: pip install -e '.[dev]'")

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("these signals and forks")]

SERVERS = """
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


@pytest.mark.parametrize(
    ("case", "expected", "code"),
    [
        ("default", ["shutdown"], -signal.SIGTERM),
        ("two servers", ["shutdown"] * 2, -signal.SIGTERM),
        ("own handler", ["shutdown", "after the server"], 0),
    ],
)
@async_test
async def test_node_works_until_the_process_ends_and_then_leaves(case, expected, code):
    async with Node() as node, node.subscribe("news") as news, asyncio.timeout(4 * WAIT_S):
        server = await asyncio.create_subprocess_exec(*python(), "-c", SERVERS, case, cwd=ROOT)
        try:
            await node.wait_for("ready", expected.count("shutdown"))
        finally:
            server.terminate()
            await server.wait()
        assert server.returncode == code
        assert [(await news.get()).data for _ in expected] == expected
        await until(lambda: all(peer.state == "down" for peer in node.peers()))
        assert node.peers() == ()


LEADER = """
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


def test_exit_does_not_wait_for_a_job_on_the_event_loop_that_it_blocks():
    assert run(LEADER) == (TERMINATED, "")
