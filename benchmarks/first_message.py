"""How long from the start of a script's node until its first message has left, and has been read?

Setup     `--subscribers` processes that run already, and a new process for each repeat. All use
          `Node()` with its defaults, in a cluster of their own.
Measures  From before `Node()` until `start` and `publish` return, and until the last
          subscriber has read the message.
Excludes  The start of the interpreter, and imports.
Run       python -m benchmarks.first_message
Prints    One JSON line with medians.

With `--scripts N` it counts arrivals instead: N new processes of each kind start a node, publish
one message and end, beside two subscriber processes. Each forks from an interpreter that has only
done its imports. It prints a line for each kind, with the median time from the fork to the exit,
and exits with 1 unless all messages arrived once.

          python -m benchmarks.first_message --scripts 200
          python -m benchmarks.first_message --scripts 5 --pause 2
          python -m benchmarks.first_message --scripts 5 --memberships 300000 --kinds django
"""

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
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic, sleep
from typing import Any, Final

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import ROOT, emit
from benchmarks.harness.processes import RECEIVE_S, Child, Children, Pipe
from benchmarks.harness.progress import steps
from benchmarks.harness.stats import medians
from crdtpubsub import Node, Scope

CHANNEL = "room"
LATE_S: Final = 10.0
"""A message that has not been read this long after the end of the last script counts as lost."""

_LAUNCHER: Final = """
import asyncio, json, os, sys, time
{imports}
print("null", flush=True)
for text in map(str.strip, sys.stdin):
    began_at = time.monotonic()
    if not (pid := os.fork()):
        break
    _, code, usage = os.wait4(pid, 0)
    ms, cpu_ms = (time.monotonic() - began_at) * 1e3, (usage.ru_utime + usage.ru_stime) * 1e3
    print(json.dumps(dict(code=code, ms=ms, cpu_ms=cpu_ms)), flush=True)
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


async def subscriber(pipe: Pipe, cluster: str, subscribers: int, repeat: int) -> None:
    """Report the time at which each message is read."""
    async with Node(cluster=cluster) as node, node.subscribe(CHANNEL) as messages:
        await node.wait_for(CHANNEL, subscribers, timeout=RECEIVE_S)
        pipe.send("ready")
        for _ in range(repeat):
            await messages.get(timeout=RECEIVE_S)
            pipe.send(monotonic())
        await pipe.receive_async()


async def script(pipe: Pipe, cluster: str) -> None:
    """Publish one message, and report the time of each step."""
    began_at = monotonic()
    async with Node(cluster=cluster, wait_for_peers=False) as node:
        times = {"started": monotonic()}
        await node.publish(CHANNEL, "hello")
        times["published"] = monotonic()
    pipe.send((began_at, times))


# -------------------------------------------------------------------- counting arrivals


class _Subscriptions:
    """The subscriptions of one process to the messages of the scripts."""

    def __init__(self, node: Node, stack: AsyncExitStack) -> None:
        self.texts: list[str] = []
        self.scopes: list[Node | Scope] = []
        self.consumer = ""
        self._node = node
        self._stack = stack

    async def open(self, kinds: Sequence[str]) -> None:
        families, node = {kind.partition("_")[0] for kind in kinds}, self._node
        if families & {"asyncio", "blocking", "cli", "channels"}:
            await self._subscribe(node, CHANNEL, f"web:{CHANNEL}")
        if "sharded" in families:
            await self._subscribe(node.scope("large", sharded=True), CHANNEL)
        if "broadcaster" in families:
            await self._subscribe(node.scope("broadcaster"), CHANNEL)
        if "socketio" in families:
            await self._subscribe(node.scope("socketio.socketio"), "emits")
        if "django" in families:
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

        settings.configure(SECRET_KEY="key")
        layer = ChannelLayer()
        self.consumer = await layer.new_channel()
        await layer.group_add(CHANNEL, self.consumer)
        scope = (await layer._ready()).scope  # noqa: SLF001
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


async def counter(pipe: Pipe, directory: str, kinds: Sequence[str], memberships: int) -> None:
    """Subscribe, with `memberships` more in each scope; answer each request with the texts read."""
    os.environ["CRDTPUBSUB_RUNTIME_DIR"] = directory
    async with await Node.shared() as node, AsyncExitStack() as stack:
        subscriptions = _Subscriptions(node, stack)
        await subscriptions.open(kinds)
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
        """Wait for the imports or, after `start`, for the script's exit code and duration."""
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


def count_arrivals(kinds: Sequence[str], count: int, memberships: int, pause_s: float) -> bool:
    """Print the arrivals of each kind; return whether each message arrived exactly once."""
    results: dict[str, Any] = {}
    with TemporaryDirectory() as directory, Children() as children, ExitStack() as stack:
        readers = [children.start(counter, directory, kinds, n) for n in (memberships, 0)]
        consumers = [reader.receive() for reader in readers]
        launchers = {kind: _Launcher(kind, directory, consumers) for kind in kinds}
        for launcher in launchers.values():
            stack.enter_context(launcher.process)
        for launcher in launchers.values():
            launcher.result()
        for reader in readers:
            reader.ask("meet")
        for number in steps(range(count), "script"):
            results |= _run_scripts(launchers, number, readers[0], pause_s)
        # One of the two workers gets a job.
        due = Counter({text: 1 if text.startswith("django_worker") else 2 for text in results})
        until = monotonic() + LATE_S
        while True:
            got = [Counter(reader.ask("texts")) for reader in readers]
            arrived = Counter([text for texts_read in got for text in texts_read])
            if not due - arrived or monotonic() > until:
                break
            sleep(0.05)
    repeated = got[0] + got[1] - (due & arrived)
    case = f"{memberships} memberships, pause of {pause_s:g} s"
    for kind in kinds:
        texts = [text for text in results if text.split()[0] == kind]
        emit(
            "first_message",
            f"{kind}, {case}",
            scripts=count,
            arrived=sum([arrived[text] >= due[text] for text in texts]),
            repeated=sum([repeated[text] for text in texts]),
            failed=sum([results[text]["code"] != 0 for text in texts]),
            script_ms=round(median([results[text]["ms"] for text in texts]), 1),
            script_cpu_ms=round(median([results[text]["cpu_ms"] for text in texts]), 1),
        )
    return not (due - arrived or repeated)


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--subscribers", type=int, default=4)
    cli.add_argument("--repeat", type=int, default=21)
    cli.add_argument("--scripts", type=int, help="count the arrivals of this many of each kind")
    cli.add_argument("--kinds", nargs="+", choices=SCRIPTS, default=[*SCRIPTS])
    cli.add_argument("--memberships", type=int, default=0, help="of one subscriber, in each scope")
    cli.add_argument("--pause", type=float, default=0.0, help="seconds that one subscriber stops")
    args = cli.parse_args()
    if args.scripts:
        sys.exit(not count_arrivals(args.kinds, args.scripts, args.memberships, args.pause))
    cluster, runs = f"first-message-{os.getpid()}", []
    with Children() as children:
        readers = [
            children.start(subscriber, cluster, args.subscribers, args.repeat)
            for _ in range(args.subscribers)
        ]
        for reader in readers:
            reader.receive()
        for _ in steps(range(args.repeat), "script"):
            with Children() as scripts:
                began_at, times = scripts.start(script, cluster).receive()
            times["read"] = max(reader.receive() for reader in readers)
            runs.append({f"{step}_ms": (at - began_at) * 1e3 for step, at in times.items()})
    emit("first_message", f"{args.subscribers} subscribers", **medians(runs))


if __name__ == "__main__":
    run_command(main)
