"""One node process of the demo: JSON lines carry commands on stdin and reports on stdout.

The first line has the options of the node. A command names a method of `Child`, and has its
arguments and a serial number:

    {"serial": 7, "do": "join", "channel": "news", "client": "ann"}

The process reports its node id, answers commands, and reports every change:

    {"node_id": "..."}
    {"at": s, "re": 7, "result": ...}                       or "error": "..."
    {"at": s, "members": {channel: [[node, client], ...]}, "peers": {node: [name, state, linked]}}
    {"at": s, "client": "ann", "channel": "news", "text": "..."}      a message
    {"at": s, "client": "ann", "channel": "news", "exit": "removed"}  another node removed ann

`at` is the monotonic clock, which all processes of a host share. The process exits when its stdin
closes, so it never outlives the demo, even if the demo is killed.
"""

import asyncio
import contextlib
import json
import logging
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

from crdtpubsub import Client, Config, CrdtPubSubError, Exit, Message, Node
from crdtpubsub._api.environment import forget_settings
from crdtpubsub._util import system
from crdtpubsub._util.system import monotonic

POLL_S: Final = 0.005
CONVERGED_WITHIN_S: Final = 15.0
FAULT: Final = "CRDTPUBSUB_DEMO_FAULT"
"""The variable that injects a fault into one node, so that tests can prove that the demo detects
failures: `NODE:lose-message`, `NODE:repeat-exit`, `NODE:hide-member` or `NODE:die`."""


class Child:
    """A node and its clients. The parent process calls the public coroutines as commands."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._node = Node(config=Config(**options.pop("config")), **options)
        self._clients: dict[str, Client] = {}
        self._poller: asyncio.Task[None] | None = None
        self._tasks: list[asyncio.Task[None]] = []  # the poller, and the reader of each client
        name, _, self._fault = os.environ.get(FAULT, "").partition(":")
        if name != self._node.name:
            self._fault = ""
        self.emit({"node_id": self._node.id})

    async def start(self) -> None:
        """Listen, and look for the seeds."""
        await self._node.start()
        self._poller = asyncio.create_task(self._poll())
        self._tasks.append(self._poller)

    async def join(self, channel: str, client: str) -> None:
        """Make the client if it is new, and let it join."""
        if client not in self._clients:
            mailbox = self._clients[client] = self._node.client(client, overflow="drop_oldest")
            self._tasks.append(asyncio.create_task(self._read(mailbox)))
        await self._clients[client].join(channel, wait=False)

    async def add_channel(self, channel: str) -> None:
        await self._node.add_channel(channel)

    async def del_channel(self, channel: str) -> int:
        """Delete the channel; return the number of removed members."""
        if self._fault == "die":
            os._exit(1)
        return await self._node.del_channel(channel)

    async def publish(self, channel: str, texts: list[str]) -> float:
        """Publish each text; return the start time."""
        began_at = monotonic()
        for text in texts:
            await self._node.publish(channel, text)
        return began_at

    async def converged(self) -> None:
        """Wait until this node has the same members as every connected peer."""
        await self._node.converged(timeout=CONVERGED_WITHIN_S)

    def emit(self, report: dict[str, object]) -> None:
        """Print a report for the parent."""
        lines = self._inject_fault(report) if self._fault else [report]
        for line in lines:
            print(json.dumps(line), flush=True)

    async def end(self) -> None:
        """Close the node, and report the items left in the clients' queues."""
        if self._poller is not None:
            self._poller.cancel()
        await self._node.close()  # ends the clients, and thereby their readers
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _read(self, client: Client) -> None:
        async for item in client:
            report: dict[str, object] = {"at": monotonic(), "client": client.id}
            report["channel"] = item.channel
            match item:
                case Message():
                    self.emit({**report, "text": item.data})
                case Exit():
                    self.emit({**report, "exit": item.reason})

    async def _poll(self) -> None:
        """Report members and peers whenever they change."""
        before: dict[str, object] = {}
        while True:
            node = self._node
            seen: dict[str, object] = {
                "members": {c: [(m.node, m.id) for m in node.members(c)] for c in node.channels()},
                "peers": {p.node: (p.name, p.state, p.linked) for p in node.peers()},
            }
            if seen != before:
                before = seen
                self.emit({"at": monotonic(), **seen})
            await asyncio.sleep(POLL_S)

    def _inject_fault(self, report: dict[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield what to print in place of `report`: nothing, a false report, or two copies."""
        if self._fault == "lose-message" and "text" in report:
            self._fault = ""  # lose only one
            return
        if self._fault == "hide-member" and "members" in report:
            all_but_first = {channel: members[1:] for channel, members in report["members"].items()}
            report = {**report, "members": all_but_first}
        yield report
        if self._fault == "repeat-exit" and "exit" in report:
            yield report


async def _answer(child: Child, line: bytes) -> None:
    request = json.loads(line)
    serial = request.pop("serial")
    verb = request.pop("do")
    method: Callable[..., Awaitable[object]] = getattr(child, verb)
    try:
        answer = {"result": await method(**request)}
    except (CrdtPubSubError, TimeoutError) as error:
        answer = {"error": f"{type(error).__name__}: {error}"}
    child.emit({"at": monotonic(), "re": serial, **answer})


async def _main() -> None:
    asyncio.get_running_loop().slow_callback_duration = 60.0  # or `-X dev` warns if it is busy
    forget_settings()
    options = sys.stdin.buffer.readline()
    if not options:  # the demo has ended already
        return
    child = Child(json.loads(options))
    try:
        # A thread reads stdin, because no event loop on Windows can wait for an inherited pipe.
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            await _answer(child, line)
    finally:
        await child.end()


if __name__ == "__main__":
    logging.getLogger("crdtpubsub").addHandler(logging.NullHandler())
    try:
        asyncio.run(_main())
        sys.stdout.flush()
    except OSError as error:
        if not system.is_broken_pipe(error):  # else the parent has exited
            raise
        # Python flushes stdout again at exit, which would fail again. So redirect it to /dev/null.
        with contextlib.suppress(OSError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
