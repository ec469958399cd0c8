"""The asyncio clients of this library, NATS and Redis, and the floor: pyzmq with msgpack.

Unlike those of `workload/buses.py`, the rivals here do the least that a case needs. Redis has no
envelope, and calls its handlers without a queue.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from importlib import import_module
from typing import Any, Final

import msgpack
import zmq

from benchmarks.wide_cases.payloads import PAYLOADS, rival_codec
from benchmarks.wide_cases.worker import Worker
from benchmarks.workload.buses import PIPELINE, WAIT_S, Handler, Trigger, spawn

SECRET: Final = "a secret of thirty-two characters or more"


async def connect(
    worker: Worker, kind: str = "small", *, secret: bool = False, sharded: bool = False
) -> tuple[Any, Any]:
    """Return the worker's client, and the payload of that kind."""
    payload = PAYLOADS[kind]
    data = payload.create()
    if worker.is_ours:
        worker.node = await _start_node(worker, payload.classes, secret=secret)
        worker.bus = Ours(worker.node.scope("big", sharded=True) if sharded else worker.node)
    elif worker.system == "nats":
        worker.bus = Nats(await import_module("nats").connect(worker.url), data)
    elif worker.system == "bare":
        worker.bus = Bare(worker, data, answers_joins=secret)
    else:
        worker.bus = await Redis(worker, data).open()
    return worker.bus, data


async def _start_node(worker: Worker, classes: tuple[type, ...] | None, *, secret: bool) -> Any:
    package = import_module("crdtpubsub")  # of the tree that this worker measures
    codec = None if classes is None else package.Codec.standard(*classes)
    node = await package.Node(codec=codec, secret=SECRET if secret else None).__aenter__()
    await node.met(worker.case.processes - 1, timeout=WAIT_S)
    return node


class Ours:
    def __init__(self, scope: Any) -> None:
        self.scope = scope
        self.publish = scope.publish

    async def listen(self, handle: Handler, *channel: str, **options: Any) -> None:
        async def read() -> None:
            async for message in subscription:
                if (more := handle(message.data)) is not None:
                    await more

        subscription = await self.scope.subscribe(*channel, **options)
        spawn(read())

    async def serve(self, channel: str) -> None:
        async def read() -> None:
            async for message in subscription:
                await message.reply(message.data)

        subscription = await self.scope.subscribe(channel)
        spawn(read())

    async def request(self, channel: str, data: object) -> Any:
        return (await self.scope.request(channel, data, timeout=WAIT_S)).data

    async def receive_once(self, channel: str, trigger: Trigger) -> Any:
        async with self.scope.subscribe(channel) as subscription:
            await trigger()
            return (await subscription.get(timeout=WAIT_S)).data

    async def flush(self) -> None:
        """A node sends without being asked."""


class Nats:
    def __init__(self, client: Any, data: object) -> None:
        self.client = client
        self.pack, self.unpack = rival_codec(data)

    def publish(self, channel: str, data: object, headers: object = None) -> Any:
        return self.client.publish(channel, self.pack(data), headers=headers)

    async def listen(
        self, handle: Handler, channel: str = "", pattern: str = "", **options: Any
    ) -> None:
        async def read(message: Any) -> None:
            if (more := handle(unpack(message.data))) is not None:
                await more

        unpack = self.unpack
        await self.client.subscribe(channel or pattern, cb=read, **options)

    async def serve(self, channel: str) -> None:
        async def read(message: Any) -> None:
            await message.respond(self.pack(self.unpack(message.data)))

        await self.client.subscribe(channel, cb=read)

    async def request(self, channel: str, data: object) -> Any:
        return self.unpack((await self.client.request(channel, self.pack(data), WAIT_S)).data)

    async def receive_once(self, channel: str, trigger: Trigger) -> Any:
        subscription = await self.client.subscribe(channel)
        await trigger()
        message = await subscription.next_msg(WAIT_S)
        await subscription.unsubscribe()
        return self.unpack(message.data)

    async def flush(self) -> None:
        await self.client.flush(WAIT_S)


class Redis:
    """Floods go in pipelines. One connection serves all subscriptions."""

    def __init__(self, worker: Worker, data: object) -> None:
        self.pack, self.unpack = rival_codec(data)
        self.client = import_module("redis.asyncio").from_url(worker.url, socket_timeout=None)
        is_flood = not worker.case.tasks and worker.case.window >= PIPELINE
        self._pipeline = self.client.pipeline(transaction=False) if is_flood else None
        self._pubsub = self.client.pubsub()
        self._handlers: dict[bytes, Handler] = {}

    async def open(self) -> Redis:
        await self._pubsub.subscribe("none")
        spawn(self._dispatch())
        return self

    async def _dispatch(self) -> None:
        async for item in self._pubsub.listen():
            if item["type"] in ("message", "pmessage"):
                handle = self._handlers[item["pattern"] or item["channel"]]
                if (more := handle(self.unpack(item["data"]))) is not None:
                    await more

    def publish(self, channel: str, data: object) -> Awaitable[None]:
        return self.execute("PUBLISH", channel, self.pack(data))

    async def execute(self, *command: object) -> None:
        if self._pipeline is None:
            await self.client.execute_command(*command)
        elif len(self._pipeline.execute_command(*command)) >= PIPELINE:
            await self._pipeline.execute()

    async def listen(self, handle: Handler, channel: str = "", pattern: str = "") -> None:
        self._handlers[(channel or pattern).encode()] = handle
        await (self._pubsub.subscribe(channel) if channel else self._pubsub.psubscribe(pattern))

    async def flush(self) -> None:
        if self._pipeline is not None:
            await self._pipeline.execute()


MESSAGE, JOIN, LEAVE, ANSWER = range(4)


class Bare:
    """A DEALER to each peer, one frame for each iteration of the loop, and a plain callback.

    It has no acknowledgements, order across reconnects, limits, validation or encryption. A join
    goes to all peers, which answer it only with `answers_joins`.
    """

    def __init__(self, worker: Worker, data: object, *, answers_joins: bool) -> None:
        self._pack, self._unpack = rival_codec(data)
        self._pack_frame = msgpack.Packer().pack
        self._rank = worker.rank
        self._answers_joins = answers_joins
        self._loop = asyncio.get_running_loop()
        self._handlers: dict[str, Callable[[Any], object]] = {}
        self._routes: dict[str, set[int]] = {}
        self._unsent: dict[int, list[object]] = {}
        self._answers_due = 0
        self._answered: asyncio.Future[None] = self._loop.create_future()
        context = zmq.Context()
        self._inbound = context.socket(zmq.DEALER)
        self._inbound.bind(f"ipc://{worker.directory}/{worker.rank}")
        self._links = {}
        for rank in {*range(worker.case.processes)} - {worker.rank}:
            link = self._links[rank] = context.socket(zmq.DEALER)
            link.sndhwm = 0
            link.connect(f"ipc://{worker.directory}/{rank}")
        self._loop.add_reader(self._inbound.FD, self._read)
        self._read()

    def _read(self) -> None:
        while self._inbound.get(zmq.EVENTS) & 1:  # type: ignore[operator]
            for kind, channel, value in msgpack.unpackb(self._inbound.recv()):
                if kind == MESSAGE:
                    self._handlers[channel](self._unpack(value))
                elif kind == JOIN:
                    self._routes.setdefault(channel, set()).add(value)
                    if self._answers_joins:
                        self._put([value], (ANSWER, channel, 0))
                elif kind == LEAVE:
                    del self._routes[channel]
                elif channel.startswith("fresh"):
                    self._answers_due -= 1
                    if not self._answers_due:
                        self._answered.set_result(None)

    def _put(self, ranks: Iterable[int], row: object) -> None:
        if not self._unsent:
            self._loop.call_soon(self._send)
        for rank in ranks:
            self._unsent.setdefault(rank, []).append(row)

    def _send(self) -> None:
        for rank, rows in self._unsent.items():
            self._links[rank].send(self._pack_frame(rows))
        self._unsent.clear()

    def post(self, channel: str, data: object) -> None:
        self._put(self._routes[channel], (MESSAGE, channel, self._pack(data)))

    async def publish(self, channel: str, data: object) -> None:
        self.post(channel, data)

    async def listen(self, handle: Handler, channel: str) -> None:
        self._handlers[channel] = handle
        self._put(self._links, (JOIN, channel, self._rank))

    async def serve(self, channel: str) -> None:
        await self.listen(partial(self.post, "reply"), channel)

    async def request(self, channel: str, data: object) -> Any:
        reply = self._loop.create_future()
        if "reply" not in self._handlers:
            await self.listen(reply.set_result, "reply")
        self._handlers["reply"] = reply.set_result
        self.post(channel, data)
        return await reply

    async def receive_once(self, channel: str, trigger: Trigger) -> None:
        message = self._loop.create_future()
        await self.listen(message.set_result, channel)
        if self._answers_joins:
            self._answers_due = len(self._links)
            self._answered = self._loop.create_future()
            await self._answered
        await trigger()
        await message
        self._put(self._links, (LEAVE, channel, 0))
        del self._handlers[channel]

    async def flush(self) -> None:
        """The next iteration of the loop sends."""
