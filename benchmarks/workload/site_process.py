"""One process of `benchmarks.connections`. It is run by its path, so that any release can serve it.

It reads commands from stdin and answers on stdout, in lines of JSON.
"""

import asyncio
import json
import logging
import random
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from importlib import import_module
from time import monotonic, process_time
from typing import Any, Final

STAY_S: Final = 1.0
"""How long a user stays after the message has arrived."""

Receive = Callable[[], Awaitable[object]]
Room = Callable[[str], AbstractAsyncContextManager[Receive]]
Publish = Callable[[str], Awaitable[object]]


async def with_node(options: dict[str, Any]) -> tuple[Room, Publish]:
    node = await import_module("crdtpubsub").Node.shared()
    await node.met(options["nodes"] - 1, timeout=300)

    @asynccontextmanager
    async def room(name: str) -> AsyncIterator[Receive]:
        async with node.subscribe(name) as messages:
            yield messages.get

    return room, lambda name: node.publish(name, 1)


async def with_nats(options: dict[str, Any]) -> tuple[Room, Publish]:
    client = await import_module("nats").connect(f"nats://{options['server']}")

    @asynccontextmanager
    async def room(name: str) -> AsyncIterator[Receive]:
        messages = await client.subscribe(name)
        await asyncio.sleep(0)  # or the PING of `flush` could precede the SUB
        await client.flush(timeout=300)
        yield lambda: messages.next_msg(timeout=None)
        await messages.unsubscribe()

    return room, lambda name: client.publish(name, b"1")


class Site(logging.Handler):
    """Opens rooms, has other processes publish there, and counts the peers that are hidden."""

    def __init__(self, options: dict[str, Any], room: Room, publish: Publish) -> None:
        super().__init__()
        self.waits_s: list[float] = []
        self.missed = self.downs = 0
        self.ports: list[int] = []  # of the other processes
        self._options, self._room, self._publish = options, room, publish
        self._rng = random.Random(options["index"])
        self._tasks: set[asyncio.Future[object]] = set()
        self.side = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.side.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 23)
        self.side.bind(("127.0.0.1", 0))
        self.side.setblocking(False)
        asyncio.get_running_loop().add_reader(self.side, self._publish_where_asked)

    def emit(self, record: logging.LogRecord) -> None:
        self.downs += record.getMessage().endswith(" is down")
        if record.levelno >= logging.WARNING:
            print(record.getMessage(), file=sys.stderr)

    def _publish_where_asked(self) -> None:
        with suppress(BlockingIOError):
            while True:
                task = asyncio.ensure_future(self._publish(self.side.recv(99).decode()))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    async def visit(self, name: str, planned_at: float) -> None:
        async with self._room(name) as receive:
            self.waits_s.append(monotonic() - planned_at)
            self.side.sendto(name.encode(), ("127.0.0.1", self._rng.choice(self.ports)))
            try:
                await asyncio.wait_for(receive(), self._options["limit_s"])
            except TimeoutError:
                self.missed += 1
            await asyncio.sleep(STAY_S)

    async def offer(self, phase: str, rooms: int, seconds: float) -> None:
        """Open rooms at random times, whether or not this process keeps up."""
        began_at, visits = monotonic(), []
        for number, at in enumerate(sorted([self._rng.random() * seconds for _ in range(rooms)])):
            if (early_s := began_at + at - monotonic()) > 0:
                await asyncio.sleep(early_s)
            name = f"{phase}.{self._options['index']}.{number}"
            visits.append(asyncio.create_task(self.visit(name, began_at + at)))
        await asyncio.gather(*visits)


async def main(options: dict[str, Any]) -> None:
    if options["no_pipes"]:
        library = import_module("crdtpubsub")
        library.Node.set_shared_config(library.Config(pipe_peers_max=0))
    connect = with_nats if options["system"] == "rival" else with_node
    site = Site(options, *await connect(options))
    log = logging.getLogger("crdtpubsub")
    log.setLevel(logging.INFO)
    log.addHandler(site)
    print(site.side.getsockname()[1], flush=True)
    site.ports = json.loads(await asyncio.to_thread(input))
    del site.ports[options["index"]]
    while line := await asyncio.to_thread(sys.stdin.readline):
        if order := json.loads(line):
            await site.offer(*order)
        waits_s, site.waits_s = site.waits_s, []
        print(json.dumps([process_time(), waits_s, site.missed, site.downs]), flush=True)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
