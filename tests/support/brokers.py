"""Real servers of Redis and NATS on loopback."""

import os
import socket
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from crdtpubsub import Node
from tests.support import tools
from tests.support.internals import is_learning
from tests.support.nodes import WAIT_S, until, wait_until
from tests.support.ports import free_port

KINDS = ("redis", "nats")


class Broker:
    """A server that runs inside `with`. The test is skipped if it is not installed."""

    def __init__(self, kind, settings="", *, program=None, host="127.0.0.1"):
        """`settings` are further lines of its configuration file; `PORT` stands for its port."""
        pytest.importorskip(kind)
        if program is None and (reason := tools.missing(f"{kind}-server")):
            pytest.skip(reason)
        self.kind, self.host, self.port = kind, host, free_port()
        self.url = f"{kind}://{host}:{self.port}"
        self.settings = settings
        self.uses_tls = "tls-port" in settings
        self._program = program or f"{kind}-server"

    def __enter__(self):
        self._directory = TemporaryDirectory()
        self.start()
        self._patch = pytest.MonkeyPatch()
        if "CRDTPUBSUB_CLUSTER" not in os.environ:  # the nodes of a broker need a name
            self._patch.setenv("CRDTPUBSUB_CLUSTER", "default")
        return self

    def __exit__(self, *_):
        self._patch.undo()
        self.kill()
        self._directory.cleanup()

    def start(self):
        directory, is_redis = Path(self._directory.name), self.kind == "redis"
        redis = f'bind {self.host}\nport PORT\nsave ""\nprotected-mode no'
        settings = f"{redis if is_redis else f'listen: {self.host}:PORT'}\n{self.settings}\n"
        (directory / "conf").write_text(settings.replace("PORT", str(self.port)))
        command = [self._program, "./conf"] if is_redis else [self._program, "-c", "conf"]
        command += ["--sentinel"] * ("sentinel monitor" in settings)
        with (directory / "log").open("a") as log:
            self.process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
        wait_until(self._listens, timeout=3 * WAIT_S, why=self.log)

    def log(self):
        return Path(self._directory.name, "log").read_text()

    def _listens(self):
        assert self.process.poll() is None, self.log()
        with socket.socket() as probe:
            return probe.connect_ex((self.host, self.port)) == 0

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture(params=KINDS)
def broker(request):
    with Broker(request.param) as server:
        yield server


@asynccontextmanager
async def brokered(*urls, **options):
    """Start a node for each URL, and wait until all know each other's members."""
    async with AsyncExitStack() as stack:
        nodes = [Node(broker=url, name=f"n{n}", **options) for n, url in enumerate(urls)]
        for node in nodes:
            await stack.enter_async_context(node)
        await linked(*nodes)
        yield nodes


async def linked(*nodes):
    def is_ready(node):
        peers = {peer.node for peer in node.peers() if peer.linked}
        return peers >= {x.id for x in nodes if x is not node} and not is_learning(node)

    await until(lambda: all(map(is_ready, nodes)), timeout=3 * WAIT_S)
