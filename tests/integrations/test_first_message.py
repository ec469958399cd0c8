"""A process that starts, publishes and ends reaches every subscriber, by each kind of API."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from tempfile import TemporaryDirectory
from time import sleep
from typing import Any, Final

import pytest

from benchmarks.harness.processes import RECEIVE_S, Child, Children, Pipe
from crdtpubsub import Node, Scope
from tests.conftest import scaled
from tests.support.releases import ROOT
from tests.support.waiting import wait_until

for needed in ("broadcaster", "channels", "socketio"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[dev]'")

pytestmark = [pytest.mark.net, pytest.mark.slow]

CHANNEL = "room"


_LAUNCHER: Final = """
import asyncio, os, sys
{imports}
print("null", flush=True)
for text in map(str.strip, sys.stdin):
    if not (pid := os.fork()):
        break
    print(os.waitpid(pid, 0)[1], flush=True)
else:
    sys.exit()
os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
{lines}
"""


_DJANGO: Final = """from asgiref.sync import async_to_sync
from django.conf import settings
from crdtpubsub.django import ChannelLayer
settings.configure(SECRET_KEY="key")"""


SCRIPTS: Final = {
    "asyncio": (
        "from crdtpubsub import Node",
        """async def main():
    async with Node(wait_for_peers=False) as node:
        await node.publish('room', text)
asyncio.run(main())""",
    ),
    "blocking": (
        "from crdtpubsub import SyncNode",
        "SyncNode.shared(wait_for_peers=False).publish('room', text)",
    ),
    "sharded": (
        "from crdtpubsub import SyncNode",
        """with SyncNode(wait_for_peers=False) as node:
    node.scope('large', sharded=True).publish('room', text)""",
    ),
    "cli": ("from crdtpubsub.cli.__main__ import main", "sys.exit(main(['pub', 'room', text]))"),
    "django": (_DJANGO, "async_to_sync(ChannelLayer().group_send)('room', {'text': text})"),
    "django_consumer": (
        _DJANGO,
        """send = async_to_sync(ChannelLayer().send)
for consumer in sys.argv[1:]:
    send(consumer, {'text': text})""",
    ),
    "django_worker": (_DJANGO, "async_to_sync(ChannelLayer().send)('jobs', {'text': text})"),
    "socketio": (
        "from crdtpubsub.socketio import Manager",
        "Manager(write_only=True).emit(text, 1)",
    ),
    "socketio_asyncio": (
        "from crdtpubsub.socketio import AsyncManager",
        "asyncio.run(AsyncManager(write_only=True).emit(text, 1))",
    ),
    "broadcaster": (
        "from broadcaster import Broadcast\nfrom crdtpubsub.broadcaster import Backend",
        """async def main():
    async with Broadcast(backend=Backend()) as broadcast:
        await broadcast.publish('room', text)
asyncio.run(main())""",
    ),
    "channels": (
        "from crdtpubsub.asgi import Channels\nasync def authorize(join): pass",
        "asyncio.run(Channels(authorize).publish('room', text))",
    ),
}
"""Kind -> the imports of its script, and the lines that publish `text`."""


class _Subscriptions:
    """The subscriptions of one process to the messages of the scripts."""

    def __init__(self, node: Node, stack: AsyncExitStack) -> None:
        self.texts: list[str] = []
        self.scopes: list[Node | Scope] = []
        self.consumer = ""
        self._node = node
        self._stack = stack

    async def open(self) -> None:
        node = self._node
        await self._subscribe(node, CHANNEL, f"web:{CHANNEL}")
        await self._subscribe(node.scope("large", sharded=True), CHANNEL)
        await self._subscribe(node.scope("broadcaster"), CHANNEL)
        await self._subscribe(node.scope("socketio.socketio"), "emits")
        await self._consume()

    async def _subscribe(self, scope: Node | Scope, *channels: str) -> None:
        messages = await self._stack.enter_async_context(scope.subscribe(*channels))
        self.scopes.append(scope)

        async def get() -> str:
            text: str = (await messages.get()).data
            return json.loads(text)["event"] if channels == ("emits",) else text

        self._read(get)

    async def _consume(self) -> None:
        from django.conf import settings  # noqa: PLC0415  (an optional dependency)

        from crdtpubsub.django import ChannelLayer  # noqa: PLC0415
        from crdtpubsub.django.addressing import scope_name  # noqa: PLC0415

        settings.configure(SECRET_KEY="key")
        layer = ChannelLayer()
        self.consumer = await layer.new_channel()
        await layer.group_add(CHANNEL, self.consumer)
        scope = self._node.scope(scope_name(layer.prefix, "key"))
        self.scopes.append(scope)

        async def get(channel: str) -> str:
            return str((await layer.receive(channel))["text"])

        self._read(partial(get, self.consumer))
        self._read(partial(get, "jobs"))
        await scope.wait_for("readers.jobs", timeout=RECEIVE_S)

    def _read(self, get: Callable[[], Awaitable[str]]) -> None:
        async def read() -> None:
            while True:
                self.texts.append(await get())

        self._stack.callback(asyncio.create_task(read()).cancel)


async def counter(pipe: Pipe, directory: str, memberships: int) -> None:
    """Subscribe, with `memberships` more in each scope; answer each request with the texts read."""
    os.environ["CRDTPUBSUB_RUNTIME_DIR"] = directory
    async with await Node.shared() as node, AsyncExitStack() as stack:
        subscriptions = _Subscriptions(node, stack)
        await subscriptions.open()
        for scope in subscriptions.scopes:
            client = await stack.enter_async_context(scope.client(max_pending=0))
            await scope.join_many((f"other.{n}", client) for n in range(memberships))
        pipe.send(subscriptions.consumer)
        await pipe.receive_async()
        await node.met(timeout=RECEIVE_S)
        while True:
            pipe.send(subscriptions.texts)
            if await pipe.receive_async(timeout_s=3600) is None:
                return


class _Launcher:
    """An interpreter that has done the imports of a script, and forks to run its lines."""

    def __init__(self, kind: str, directory: str, consumers: Sequence[str]) -> None:
        imports, lines = SCRIPTS[kind]
        self.process = subprocess.Popen(
            [sys.executable, "-c", _LAUNCHER.format(imports=imports, lines=lines), *consumers],
            cwd=ROOT,
            env={**os.environ, "CRDTPUBSUB_RUNTIME_DIR": directory},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def start(self, text: str) -> None:
        print(text, file=self.process.stdin, flush=True)

    def result(self) -> Any:
        """Wait for the imports or, after `start`, for the script's exit status."""
        assert self.process.stdout is not None
        return json.loads(self.process.stdout.readline())


def _run_scripts(
    launchers: dict[str, _Launcher], number: int, paused: Child, pause_s: float
) -> dict[str, Any]:
    """Run a script of each kind: in turn, or all at once during a pause."""
    results = {}
    if pause_s:
        os.kill(paused.pid, signal.SIGSTOP)
        for kind, launcher in launchers.items():
            launcher.start(f"{kind} {number}")
        sleep(pause_s)
        os.kill(paused.pid, signal.SIGCONT)
    for kind, launcher in launchers.items():
        if not pause_s:
            launcher.start(f"{kind} {number}")
        results[f"{kind} {number}"] = launcher.result()
    return results


@pytest.mark.parametrize(
    ("count", "memberships", "pause_s"),
    [
        (1, 0, 1),
        pytest.param(scaled(3), 0, 0, marks=pytest.mark.nightly),
        pytest.param(1, 100_000, 0, marks=pytest.mark.nightly),
    ],
)
def test_first_message_of_each_kind_arrives_once(count, memberships, pause_s):
    statuses = {}
    with TemporaryDirectory() as directory, Children() as children, ExitStack() as stack:
        readers = [children.start(counter, directory, n) for n in (memberships, 0)]
        consumers = [reader.receive() for reader in readers]
        launchers = {kind: _Launcher(kind, directory, consumers) for kind in SCRIPTS}
        for launcher in launchers.values():
            stack.enter_context(launcher.process)
        for launcher in launchers.values():
            launcher.result()
        for reader in readers:
            reader.ask("meet")
        for number in range(count):
            statuses |= _run_scripts(launchers, number, readers[0], pause_s)
        assert statuses == dict.fromkeys(statuses, 0)

        def read():
            return Counter(text for reader in readers for text in reader.ask("texts"))

        # One of the two workers gets a job.
        due = Counter({text: 1 if text.startswith("django_worker") else 2 for text in statuses})
        wait_until(lambda: read() >= due, lambda: f"missing: {due - read()}")
        assert read() == due
        assert [max(Counter(reader.ask("texts")).values()) for reader in readers] == [1, 1]
