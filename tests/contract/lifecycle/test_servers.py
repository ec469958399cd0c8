"""A node works until the process of its server ends, and then leaves. uvicorn skips `atexit`."""

import asyncio
import signal

import pytest

from crdtpubsub import Node
from tests.contract.lifecycle.programs import (
    TERMINATED,
    expecting_bursts,
    next_line,
    outcome,
    run,
    started,
)
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.nodes import WAIT_S, until
from tests.support.ports import free_port
from tests.support.releases import ROOT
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


GUNICORN = """
import gunicorn.app.base

async def app(scope, receive, send):
    await receive()
    await send({{"type": "lifespan.startup.complete"}})
    say("ready")
    await receive()
    burst()
    await send({{"type": "lifespan.shutdown.complete"}})

class Server(gunicorn.app.base.BaseApplication):
    def load_config(self):
        self.cfg.set("bind", "127.0.0.1:{port}")
        self.cfg.set("loglevel", "critical")
        self.cfg.set("worker_class", "{worker}")
        self.cfg.set("post_worker_init", self.start_node)
        if "{worker}" == "sync":
            self.cfg.set("worker_exit", lambda _, worker: worker.pid == os.getpid() and burst())

    def start_node(self, _worker):
        SyncNode.shared()
        if "{worker}" == "sync":
            say("ready")

    def load(self):
        return app

SyncNode.shared()
Server().run()
"""


@pytest.mark.parametrize("worker", ["sync", "uvicorn.workers.UvicornWorker"])
def test_gunicorn_stops_gracefully_with_a_node_in_each_process(worker):
    pytest.importorskip("gunicorn")
    with expecting_bursts(), started(GUNICORN.format(port=free_port(), worker=worker)) as master:
        line = next_line(master)
        master.terminate()
        assert (line, *outcome(master)) == ("ready", 0, "")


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
