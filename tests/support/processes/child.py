"""A node in a child process, driven by JSON lines: see `tests.support.processes.cluster`.

The child reports its identity and waits for `start`. It exits on `close` or at the end of stdin,
so that no child outlives its parent.
"""

import asyncio
import contextlib
import ctypes
import json
import logging
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any

from crdtpubsub import (
    Change,
    Client,
    Config,
    CrdtPubSubError,
    Exit,
    Member,
    Message,
    Node,
    NodeId,
    Snapshot,
    Token,
)
from tests.support import stretching
from tests.support.processes.churn import Step, steps

BATCH = 25


class Child:
    def __init__(self, options: dict[str, Any]) -> None:
        config = Config(**options.pop("config", {}))
        self.first = options.pop("first", None)  # channel and data, to publish right at the start
        self.node = Node(config=config, wait_for_peers=False, **options)
        self.clients: dict[str, Client] = {}
        self.exits: dict[str, list[list[str]]] = {}
        self.messages: dict[str, list[object]] = {}
        self.readers: list[asyncio.Task[None]] = []
        self.bytes_read = 0
        self.watched: list[list[object]] = []
        self.hoarded: list[int] = []
        self.churning: asyncio.Task[int] | None = None

    # ---------------------------------------------------------------- the control map

    async def start(self) -> str:
        await self.node.start()
        if self.first is not None:
            await self.node.publish(*self.first)
        return self.node.endpoint

    async def join(
        self, channel: str, client: str, meta: object = None, queue: str | None = None
    ) -> None:
        await self.client(client).join(channel, meta=meta, queue=queue, wait=False)

    async def leave(self, channel: str, client: str, owner: str | None = None) -> bool:
        if owner is not None:
            return await self.node.leave(channel, Member(channel, client, NodeId(owner)))
        return await self.client(client).leave(channel)

    async def end(self, client: str) -> None:
        """Close the client and end its memberships, like a process exit in Erlang."""
        await self.clients.pop(client).close()

    async def add_channel(self, channel: str) -> None:
        await self.node.add_channel(channel)

    async def del_channel(self, channel: str) -> int:
        return await self.node.del_channel(channel)

    def client(self, id: str) -> Client:
        if id not in self.clients:
            client = self.clients[id] = self.node.client(id)
            self.readers.append(asyncio.create_task(self.read(client)))
        return self.clients[id]

    async def read(self, client: Client) -> None:
        async for item in client:
            if isinstance(item, Message) and isinstance(item.data, bytes):
                self.bytes_read += len(item.data)
            elif isinstance(item, Exit):
                self.exits.setdefault(client.id, []).append([item.channel, item.reason])
            else:
                self.messages.setdefault(client.id, []).append(item.data)

    # ---------------------------------------------------------------- queries

    async def view(self, channel: str) -> list[list[object]]:
        return [[m.node, m.id, m.meta] for m in self.node.members(channel)]

    async def local(self, channel: str) -> list[str]:
        return [m.id for m in self.node.local_members(channel)]

    async def everything(self) -> dict[str, dict[str, list[str]]]:
        """Channel -> owner -> client ids."""
        seen: dict[str, dict[str, list[str]]] = {}
        for channel in self.node.channels():
            owners = seen.setdefault(channel, {})
            for member in self.node.members(channel):
                owners.setdefault(member.node, []).append(member.id)
        return seen

    async def channels(self) -> list[str]:
        return list(self.node.channels())

    async def peers(self) -> list[list[object]]:
        return [[p.node, p.name, p.state, p.linked] for p in self.node.peers()]

    async def exited(self) -> dict[str, list[list[str]]]:
        return self.exits

    async def got(self) -> dict[str, list[object]]:
        return self.messages

    async def stats(self) -> dict[str, int]:
        return {**self.node.stats().counters, "bytes_read": self.bytes_read}

    async def converged(self, timeout: float) -> None:
        await self.node.converged(timeout=timeout)

    async def wait_for(self, channel: str, count: int, timeout: float) -> int:
        return len(await self.node.wait_for(channel, count, timeout=timeout))

    async def publish(self, channel: str, data: object) -> dict[str, object]:
        receipt = await self.node.publish(channel, data)
        return {"members": receipt.members, "owners": dict(receipt.owners), "held": receipt.held}

    async def flush(self) -> None:
        await self.node.flush()

    async def publish_nowait(self, channel: str, data: object) -> int:
        return self.node.publish_nowait(channel, data)

    async def flood(self, channel: str, size_bytes: int, count: int) -> dict[str, object]:
        """Publish sequentially; return the outcomes, and how many calls stalled."""
        outcomes: dict[str, int] = {}
        stalls = 0
        for _ in range(count):
            began_s = time.monotonic()
            receipt = await self.node.publish(channel, b"x" * size_bytes)
            stalls += time.monotonic() - began_s >= Config().publish_stall_s
            for outcome in receipt.owners.values():
                outcomes[outcome] = outcomes.get(outcome, 0) + 1
        return {"outcomes": outcomes, "stalls": stalls}

    # ---------------------------------------------------------------- asking

    async def work(self, channel: str, client: str) -> None:
        """Add a member that replies to each request with its data and the member's id."""
        self.clients[client] = worker = self.node.client(client)

        async def answer() -> None:
            async for item in worker:
                if isinstance(item, Message) and item.wants_reply:
                    await item.reply([item.data, client])

        self.readers.append(asyncio.create_task(answer()))
        await worker.join(channel)

    async def request(self, channel: str, data: object, timeout: float) -> list[object]:
        answer = await self.node.request(channel, data, timeout=timeout)
        return [answer.data, answer.sender]

    async def invite(self, channel: str, client: str, owner: str) -> None:
        await self.node.join(channel, Member(channel, client, NodeId(owner)), wait=False)

    async def stall(self, seconds: float, burn: bool) -> int:
        """Block the event loop, with a busy loop if `burn`; return the iteration count."""
        if not burn:
            time.sleep(seconds)  # noqa: ASYNC251 - that is what is asked for
            return 0
        rounds, until_s = 0, time.monotonic() + seconds
        while time.monotonic() < until_s:
            rounds += sum(range(100)) > 0
        return rounds

    async def publish_after_pause(self, channel: str, seconds: int) -> int:
        """Hold the GIL, as a long C call does; then publish without and with confirmation."""
        ctypes.PyDLL(None).sleep(seconds)
        await self.node.publish(channel, "plain")
        return (await self.node.publish(channel, "confirmed", confirm=30)).members

    async def compute(self, threads: int, seconds: float) -> None:
        def spin(until_s: float = time.monotonic() + seconds) -> None:
            while time.monotonic() < until_s:
                sum(range(200))

        spinning = [threading.Thread(target=spin) for _ in range(threads)]
        for thread in spinning:
            thread.start()
        for thread in spinning:
            await asyncio.to_thread(thread.join)

    async def is_starting(self) -> bool:
        return self.node._runtime.core.engine.cluster.doubts.keeps_log

    async def downs(self) -> int:
        """Return how often this node marked a peer as down."""
        counters = self.node.stats().counters
        held = sum(peer.state == "down" for peer in self.node.peers())
        return held + counters.get("returned", 0)

    # ---------------------------------------------------------------- knowing, scopes

    async def token(self) -> str:
        return str(self.node.token())

    async def synced(self, token: str, timeout: float) -> None:
        await self.node.synced(Token.parse(token), timeout=timeout)

    async def publish_after(self, channel: str, data: object, token: str) -> int:
        return (await self.node.publish(channel, data, after=Token.parse(token))).members

    async def follow(self, channel: str) -> None:
        watch = self.node.watch(channel)

        def note(item: Snapshot | Change) -> None:
            if isinstance(item, Snapshot):
                self.watched.append(["snapshot", sorted(m.id for m in item.members)])
                return
            for what in ("joined", "left", "updated"):
                if members := getattr(item, what):
                    self.watched.append([what, sorted(m.id for m in members), str(item.cause)])

        async def look() -> None:
            async for item in watch:
                note(item)

        note(await anext(watch))  # take the snapshot now, before the task first runs
        self.readers.append(asyncio.create_task(look()))

    async def changes(self) -> list[list[object]]:
        return self.watched

    async def count_in(self, scope: str, channel: str) -> int:
        return self.node.scope(scope).count(channel)

    # ---------------------------------------------------------------- churn

    async def churn(self, seed: int, clients: int, channels: int) -> None:
        self.churning = asyncio.create_task(self.churns(seed, clients, channels))

    async def churns(self, seed: int, clients: int, channels: int) -> int:
        handles = [self.node.client(f"c{n}") for n in range(clients)]
        done = 0
        try:
            for step in steps(seed, clients, channels):
                await self.take(step, handles)
                done += 1
                if done % BATCH == 0:
                    await asyncio.sleep(0.002)
        except asyncio.CancelledError:
            pass
        return done

    async def take(self, step: Step, handles: list[Client]) -> None:
        client = handles[step.client]
        if step.joins:
            await client.join(step.channel, wait=False)
        else:
            assert await client.leave(step.channel)

    # ---------------------------------------------------------------- greed

    async def hoard(self) -> int:
        """Open files until the descriptors run out, and return the count."""
        with contextlib.suppress(OSError):
            while True:
                self.hoarded.append(os.open(os.devnull, os.O_RDONLY))
        return len(self.hoarded)

    async def release(self) -> None:
        """Close the files that `hoard` opened."""
        while self.hoarded:
            os.close(self.hoarded.pop())

    # ---------------------------------------------------------------- lifecycle

    async def close(self) -> None:
        await self.node.close()
        await asyncio.gather(*self.readers)


async def answer(child: Child, line: bytes) -> dict[str, object]:
    request = json.loads(line)
    serial, verb = request.pop("serial"), request.pop("do")
    method: Callable[..., Awaitable[object]] = getattr(child, verb)
    try:
        return {"serial": serial, "result": await method(**request)}
    except (CrdtPubSubError, TimeoutError) as error:
        return {"serial": serial, "error": f"{type(error).__name__}: {error}"}


async def main(kind: type[Child] = Child) -> None:
    logging.getLogger("crdtpubsub").addHandler(logging.NullHandler())
    if path := os.environ.get("CRDTPUBSUB_TEST_LOG"):
        logging.basicConfig(filename=path, level=logging.INFO)
    if stretching.VARIABLE in os.environ:
        stretching.turn_off()
    child = kind(json.loads(sys.argv[1]))
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=2**26)
    transport, _ = await loop.connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    print(json.dumps({"id": child.node.id}), flush=True)
    try:
        while line := await reader.readline():
            said = await answer(child, line)
            print(json.dumps(said), flush=True)
    finally:
        await child.close()
        transport.close()


if __name__ == "__main__":
    asyncio.run(main())
