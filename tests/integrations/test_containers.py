"""A web service and a task worker with the variables of the Compose guide, on two addresses."""

import asyncio
import re
import secrets
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from typing import Final

import pytest

for needed in ("channels", "socketio", "uvicorn"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[dev]'")

from crdtpubsub import Node  # noqa: E402
from crdtpubsub.django import ChannelLayer  # noqa: E402
from crdtpubsub.socketio import AsyncManager  # noqa: E402
from tests.integrations.asgi.workers import WAIT_S, answers  # noqa: E402
from tests.integrations.django import running, settings  # noqa: E402
from tests.integrations.socketio.servers import visits  # noqa: E402
from tests.support.coroutines import async_test  # noqa: E402
from tests.support.nodes import until  # noqa: E402
from tests.support.ports import free_port  # noqa: E402
from tests.support.processes.cluster import ROOT  # noqa: E402
from tests.support.systems import needs_linux  # noqa: E402

pytestmark = [
    pytest.mark.net,
    pytest.mark.nightly,
    needs_linux("several loopback addresses"),
    pytest.mark.usefixtures("crdtpubsub_cluster"),
]

HOSTS: Final = {"web": "127.0.0.2", "worker": "127.0.0.3"}
TOKENS: Final = [*range(20)]


class Django:
    app = "tests.integrations.django.server:application"

    def __init__(self):
        self._layer = ChannelLayer(secret_key=settings.SECRET_KEY)

    async def send(self, token):
        await self._layer.group_send("room", {"type": "said", "text": token})

    @asynccontextmanager
    async def browser(self, port):
        async with running.browser(port) as (socket, _):
            yield lambda: running.next_text(socket)


class SocketIO:
    app = "tests.integrations.socketio.asyncio_server:app"

    def __init__(self):
        self._manager = AsyncManager(write_only=True)

    async def send(self, token):
        await self._manager.emit("said", token)

    @asynccontextmanager
    async def browser(self, port):
        async with visits() as visit:
            visitor = await visit(port)
            yield lambda: visitor.next("said")


class Site:
    """The web service in a process of its own, and the worker in this one."""

    def __init__(self, kind, seeds, monkeypatch):
        port = free_port(4)
        self.binds = {name: f"tcp://{host}:{port}-{port + 3}" for name, host in HOSTS.items()}
        monkeypatch.setenv("CRDTPUBSUB_BIND", self.binds["worker"])
        monkeypatch.setenv("CRDTPUBSUB_SEEDS", ",".join(f"dns://{HOSTS[x]}:{port}" for x in seeds))
        monkeypatch.setenv("CRDTPUBSUB_SECRET", secrets.token_hex(32))
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", settings.__name__)
        self.monkeypatch, self.worker = monkeypatch, kind()

    async def first_answer(self):
        """Start the web service, and stop it; return its first browser's tokens, and its log."""
        port, received = free_port(), []
        command = ("uvicorn", "--port", str(port), "--log-level", "warning", self.worker.app)
        with self.monkeypatch.context() as patch:
            patch.setenv("CRDTPUBSUB_BIND", self.binds["web"])
            server = await asyncio.create_subprocess_exec(
                sys.executable, "-m", *command, cwd=ROOT, stderr=subprocess.PIPE
            )
        try:
            await until(lambda: answers(port), timeout=WAIT_S)
            async with self.worker.browser(port) as next_token:
                for token in TOKENS:
                    await self.worker.send(token)
                node = await Node.shared()
                await node.met(timeout=WAIT_S)
                await self.worker.send("end")
                while (token := await next_token()) != "end":
                    received.append(token)
        finally:
            with suppress(ProcessLookupError):
                server.terminate()
            log = (await server.communicate())[1].decode()
        await until(lambda: all(peer.state == "down" for peer in node.peers()))
        assert node.peers() == (), "a graceful stop is a leave"
        return received, log


def seeds_of_the_guide():
    page = (ROOT / "docs/deployment/compose.md").read_text("utf-8")
    (line,) = re.findall(r"CRDTPUBSUB_SEEDS: (dns://web.*)", page)
    return re.findall(r"dns://(\w+):7400", line)


@pytest.mark.parametrize("kind", [Django, SocketIO])
@async_test
async def test_guide_works_before_the_worker_has_a_node_and_after_a_restart(kind, monkeypatch):
    site = Site(kind, seeds_of_the_guide(), monkeypatch)
    for _ in range(2):
        received, log = await site.first_answer()
        assert received == TOKENS, log
