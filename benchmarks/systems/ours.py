"""crdtpubsub, through its public names. Joins use `wait=False`: a peer measures their arrival."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, ClassVar

from benchmarks.harness.waits import linked
from benchmarks.systems.driver import WAIT_S, Driver, Note, Where, fresh
from crdtpubsub import Client, Config, Message, Node
from crdtpubsub._util.concurrency.conditions import wait_until

PATIENT = Config(publish_stall_s=10.0, publish_wait_max_s=20.0)
"""On a busy machine the default would stop waiting for a receiver that is not scheduled."""


class Ours(Driver):
    SECRET: ClassVar[str | None] = None

    def __init__(self, where: Where) -> None:
        super().__init__(where)
        self._tasks: list[asyncio.Task[None]] = []
        self._clients: dict[str, Client] = {}

    async def open(self) -> str:
        # Created here, so that formation includes deriving the keys from a secret.
        # A fixed port makes it a possible seed, whose peers log their first seconds of messages.
        # Without a secret, the links are plain, as those of the other systems are.
        bind, seeds = f"tcp://127.0.0.1:{self.where.port or '*'}", list(self.where.seeds)
        self._node = Node(bind, seeds=seeds, secret=self.SECRET, insecure=True, config=PATIENT)
        await self._node.start()
        return self._node.endpoint

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await self._node.close()

    async def met(self, others: int) -> None:
        await linked(self._node, others, WAIT_S)

    def counters(self) -> dict[str, int]:
        counters = self._node.stats().counters
        return {
            "refused": counters.get("publications_refused", 0),
            "peers_down": sum(peer.state == "down" for peer in self._node.peers()),
            "bytes_out": counters.get("transport_bytes_out", 0),
            "frames_out": counters.get("transport_frames_out", 0),
        }

    async def subscribe(self, channel: str, note: Note) -> None:
        messages = await self._node.subscribe(channel)

        def receive(heard: list[Message]) -> None:
            for message in heard:
                data = message.data
                note(data)

        self._tasks.append(asyncio.create_task(messages.handle(receive)))

    async def subscribe_in_loop(self, channel: str, note: Note) -> None:
        async def read() -> None:
            async for message in messages:
                note(message.data)

        messages = await self._node.subscribe(channel)
        self._tasks.append(asyncio.create_task(read()))

    async def wait_for_subscribers(self, channel: str, subscribers: int) -> None:
        await self._node.wait_for(channel, subscribers, timeout=WAIT_S)

    async def publish_all(self, channel: str, messages: int, pad: bytes) -> None:
        publish = self._node.publish
        for n in range(messages):
            await publish(channel, {"n": n, "pad": fresh(pad)})

    async def publish(self, channel: str, data: dict[str, Any]) -> None:
        await self._node.publish(channel, data)

    async def publish_here(self, channel: str, first: int, messages: int, pad: bytes) -> None:
        for n in range(first, first + messages):
            self._node.publish_nowait(channel, {"n": n, "pad": pad})

    async def prepare(self, names: Iterable[str]) -> None:
        for name in names:
            self._clients[name] = self._node.client(name)

    async def join(self, channel: str, name: str) -> None:
        await self._clients[name].join(channel, wait=False)

    async def leave(self, channel: str, name: str) -> None:
        await self._clients[name].leave(channel)

    async def join_all(self, rows: Sequence[tuple[str, str]]) -> None:
        clients, join = self._clients, self._node.join
        for channel, name in rows:
            await join(channel, clients[name], wait=False)

    def prepare_batch(self, rows: Sequence[tuple[str, str]]) -> Callable[[], Awaitable[object]]:
        pairs = [(channel, self._clients[name]) for channel, name in rows]
        return partial(self._node.join_many, pairs, wait=False)

    def count(self, channel: str) -> int:
        return self._node.count(channel)

    async def members(self, channel: str) -> int:
        return len(self._node.members(channel))

    async def members_times(self, channel: str, times: int) -> int:
        members = self._node.members
        listed = 0
        for _ in range(times):
            listed = len(members(channel))
        return listed

    async def until(self, holds: Callable[[], bool], timeout_s: float = WAIT_S) -> bool:
        try:
            await wait_until(
                self._node._runtime.bell,  # noqa: SLF001
                holds,
                timeout_s=timeout_s,
                timeout_message=lambda: "it did not happen",
            )
        except TimeoutError:
            return False
        return True


class OursWithSecret(Ours):
    """Every connection is encrypted with CURVE, as in a cluster of several hosts."""

    SECRET = "the secret of a benchmark on loopback"
