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
    scope = node.scope("site", sharded=True) if options["sharded"] else node

    @asynccontextmanager
    async def room(name: str) -> AsyncIterator[Receive]:
        async with scope.subscribe(name) as messages:
            yield messages.get

    return room, lambda name: scope.publish(name, 1)


async def with_browsers(options: dict[str, Any]) -> tuple[Room, Publish]:
    asgi = import_module("crdtpubsub.asgi")
    node = await import_module("crdtpubsub").Node.shared()
    await node.met(options["nodes"] - 1, timeout=300)

    async def authorize(_join: object) -> object:
        return asgi.Presence(f"user{options['index']}")

    sockets = asgi.Channels(authorize, node=node, events_per_s=1e6, idle_s=300)
    browser = await asgi.TestClient(sockets, timeout=300).__aenter__()
    await browser.join("warm")

    @asynccontextmanager
    async def room(name: str) -> AsyncIterator[Receive]:
        await browser.join(name)
        yield lambda: browser.receive(name)
        await browser.leave(name)

    return room, lambda name: sockets.publish(name, {})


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


async def with_layer(options: dict[str, Any]) -> tuple[Room, Publish]:
    import_module("django.conf").settings.configure(SECRET_KEY="a benchmark")
    if options["system"] == "rival":
        hosts = [f"redis://{options['server']}"]
        layer = import_module("channels_redis.pubsub").RedisPubSubChannelLayer(hosts=hosts)
    else:
        layer = import_module("crdtpubsub.django").ChannelLayer()

    @asynccontextmanager
    async def room(name: str) -> AsyncIterator[Receive]:
        channel = await layer.new_channel()
        await layer.group_add(name, channel)
        yield lambda: layer.receive(channel)
        await layer.group_discard(name, channel)
        with suppress(TimeoutError):  # a consumer ends with a cancelled read
            await asyncio.wait_for(layer.receive(channel), 0.001)

    await layer.group_add("warm", await layer.new_channel())
    return room, lambda name: layer.group_send(name, {"type": "x"})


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


class Presence:
    """Watches this process's lobby, and visits that of the next process."""

    def __init__(self, node: Any, options: dict[str, Any]) -> None:
        self.delays_s: list[tuple[str, float]] = []
        self._node = node
        self._rng = random.Random(options["index"])
        self._next_lobby = f"lobby.{(options['index'] + 1) % options['nodes']}"
        self._watching = asyncio.create_task(self._watch(f"lobby.{options['index']}"))

    async def _watch(self, lobby: str) -> None:
        changes = self._node.watch(lobby)
        await anext(changes)  # the snapshot
        async for change in changes:
            for member in (*change.joined, *change.updated):
                kind, sent_at = member.meta
                self.delays_s.append((kind, monotonic() - sent_at))

    async def visit_for(self, seconds: float) -> None:
        until = monotonic() + seconds
        while monotonic() + 2 * STAY_S < until:
            await asyncio.sleep(self._rng.uniform(0, 2 * STAY_S))
            user = self._node.client()
            await user.join(self._next_lobby, meta=("join", monotonic()), wait=None)
            await asyncio.sleep(STAY_S)
            await user.update(self._next_lobby, meta=("update", monotonic()))


async def main(options: dict[str, Any]) -> None:
    if options["no_pipes"]:
        library = import_module("crdtpubsub")
        library.Node.set_shared_config(library.Config(pipe_peers_max=0))
    is_rival = options["system"] == "rival"
    if options["django"]:
        connect = with_layer
    elif is_rival:
        connect = with_nats
    else:
        connect = with_browsers if options["browsers"] else with_node
    site = Site(options, *await connect(options))
    log = logging.getLogger("crdtpubsub")
    log.setLevel(logging.INFO)
    log.addHandler(site)
    presence = None
    if not is_rival and (options["watch"] or options["presence"]):
        presence = Presence(await import_module("crdtpubsub").Node.shared(), options)
    print(site.side.getsockname()[1], flush=True)
    site.ports = json.loads(await asyncio.to_thread(input))
    del site.ports[options["index"]]
    while line := await asyncio.to_thread(sys.stdin.readline):
        if order := json.loads(line):
            phase, rooms, seconds = order
            work = [site.offer(phase, rooms, seconds)]
            if presence is not None and options["presence"] and phase == "rush":
                work.append(presence.visit_for(seconds))
            await asyncio.gather(*work)
        delays_s = []
        if presence is not None:
            delays_s, presence.delays_s = presence.delays_s, []
        waits_s, site.waits_s = site.waits_s, []
        print(json.dumps([process_time(), waits_s, site.missed, site.downs, delays_s]), flush=True)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
