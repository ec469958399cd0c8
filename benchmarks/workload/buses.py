"""One interface to the asyncio clients of this library, NATS and Redis, with default settings."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from importlib import import_module
from itertools import count
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from benchmarks.systems.packing import pack, unpack

if TYPE_CHECKING:  # a worker imports the package from the tree that it measures
    from crdtpubsub import Node, Scope, Subscription

WAIT_S: Final = 60.0
PIPELINE: Final = 100

Handler = Callable[[Any], Any]
Trigger = Callable[[], Awaitable[object]]

_tasks: Final[list[asyncio.Task[None]]] = []


def spawn(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a task for the life of this process; the event loop logs its exception."""
    _tasks.append(task := asyncio.create_task(coroutine))
    task.add_done_callback(lambda _: task.cancelled() or task.result())


class Bus(ABC):
    publish: Callable[..., Awaitable[Any]]
    """Takes a channel, the data and options. An attribute, so that no wrapper is measured."""

    @abstractmethod
    async def listen(self, channel: str, handle: Handler, **options: Any) -> None:
        """Start a task that calls `handle` with each payload, and awaits its result, if any."""

    @abstractmethod
    async def serve(self, channel: str, handle: Handler) -> None:
        """Start a task that replies to each request with the result of `handle`."""

    @abstractmethod
    async def request(self, channel: str, data: object) -> Any: ...

    @abstractmethod
    async def receive_once(self, channel: str, trigger: Trigger) -> Any:
        """Subscribe, call `trigger`, receive one payload, and unsubscribe."""

    async def flush(self) -> None:  # noqa: B027  (a node needs none)
        """Send what the client has buffered."""


class Ours(Bus):
    def __init__(self, scope: Node | Scope) -> None:
        self.scope = scope
        self.publish = scope.publish

    async def listen(self, channel: str, handle: Handler, **options: Any) -> None:
        await self.consume(self.scope.subscribe(channel, **options), handle)

    async def consume(self, subscription: Subscription, handle: Handler) -> None:
        async def read() -> None:
            async for message in subscription:
                if (answer := handle(message.data)) is not None:
                    await answer

        await subscription.__aenter__()
        spawn(read())

    async def serve(self, channel: str, handle: Handler) -> None:
        async def read(subscription: Subscription) -> None:
            async for message in subscription:
                await message.reply(handle(message.data))

        spawn(read(await self.scope.subscribe(channel).__aenter__()))

    async def request(self, channel: str, data: object) -> Any:
        return (await self.scope.request(channel, data, timeout=WAIT_S)).data

    async def receive_once(self, channel: str, trigger: Trigger) -> Any:
        async with self.scope.subscribe(channel) as subscription:
            await trigger()
            return (await subscription.get(timeout=WAIT_S)).data


class Nats(Bus):
    def __init__(self, client: Any) -> None:
        self._client = client
        self.publish = self._publish

    def _publish(self, channel: str, data: object) -> Any:
        return self._client.publish(channel, pack(data))

    async def listen(self, channel: str, handle: Handler, **options: Any) -> None:
        async def read(message: Any) -> None:  # nats-py runs a task for each subscription
            if (answer := handle(unpack(message.data))) is not None:
                await answer

        await self._client.subscribe(channel, cb=read, **options)

    async def serve(self, channel: str, handle: Handler) -> None:
        async def read(message: Any) -> None:
            await message.respond(pack(handle(unpack(message.data))))

        await self._client.subscribe(channel, cb=read)

    async def request(self, channel: str, data: object) -> Any:
        reply = await self._client.request(channel, pack(data), WAIT_S)
        return unpack(reply.data)

    async def receive_once(self, channel: str, trigger: Trigger) -> Any:
        subscription = await self._client.subscribe(channel)
        await trigger()
        message = await subscription.next_msg(WAIT_S)
        await subscription.unsubscribe()
        return unpack(message.data)

    async def flush(self) -> None:
        await self._client.flush(WAIT_S)


class Redis(Bus):
    """One pub/sub connection feeds a queue and a task for each subscription.

    Headers and reply addresses travel in an envelope. A queue group is a list.
    """

    def __init__(self, url: str, *, pipelined: bool) -> None:
        self._client = import_module("redis.asyncio").from_url(url, max_connections=1000)
        self._pipeline = self._client.pipeline(transaction=False) if pipelined else None
        self._pubsub = self._client.pubsub()
        self._inbox, self._request_ids = uuid4().hex[:8], count()
        self._waiting: dict[bytes | int, asyncio.Future[Any]] = {}
        self._sinks: dict[bytes, Handler] = {
            self._inbox.encode(): lambda reply: self._waiting.pop(reply[0]).set_result(reply[1])
        }
        self.publish = self._publish

    async def open(self) -> Redis:
        await self._pubsub.subscribe(self._inbox)
        await self._pubsub.get_message(timeout=WAIT_S)  # the acknowledgement
        spawn(self._dispatch())
        return self

    async def _dispatch(self) -> None:
        async for item in self._pubsub.listen():
            if item["type"] == "message":
                self._sinks[item["channel"]](unpack(item["data"]))
            elif item["type"] == "subscribe":
                self._waiting.pop(item["channel"]).set_result(None)

    async def _subscribe(self, channel: str) -> asyncio.Queue[Any]:
        queue: asyncio.Queue[Any] = asyncio.Queue()
        self._sinks[channel.encode()] = queue.put_nowait
        self._waiting[channel.encode()] = subscribed = asyncio.get_running_loop().create_future()
        await self._pubsub.subscribe(channel)
        await subscribed
        return queue

    async def _publish(
        self, channel: str, data: object, headers: object = None, command: str = "PUBLISH"
    ) -> None:
        envelope = pack((headers, data))
        if self._pipeline is None:
            await self._client.execute_command(command, channel, envelope)
        elif len(self._pipeline.execute_command(command, channel, envelope)) >= PIPELINE:
            await self._pipeline.execute()

    async def listen(self, channel: str, handle: Handler, **options: Any) -> None:
        async def read(messages: asyncio.Queue[Any]) -> None:
            while True:
                if (answer := handle((await messages.get())[1])) is not None:
                    await answer

        async def pop() -> None:
            while True:
                found = await self._client.blmpop(2, 1, channel, direction="LEFT", count=100)
                for item in found[1] if found else ():
                    handle(unpack(item)[1])

        spawn(pop() if "queue" in options else read(await self._subscribe(channel)))

    async def serve(self, channel: str, handle: Handler) -> None:
        async def read(messages: asyncio.Queue[Any]) -> None:
            while True:
                (inbox, request_id, _), data = await messages.get()
                await self._publish(inbox, handle(data), request_id)

        spawn(read(await self._subscribe(channel)))

    async def request(self, channel: str, data: object) -> Any:
        request_id = next(self._request_ids)
        self._waiting[request_id] = reply = asyncio.get_running_loop().create_future()
        async with asyncio.timeout(WAIT_S):
            await self._publish(channel, data, (self._inbox, request_id, None))
            return await reply

    async def receive_once(self, channel: str, trigger: Trigger) -> Any:
        messages = await self._subscribe(channel)
        await trigger()
        async with asyncio.timeout(WAIT_S):
            _, data = await messages.get()
        await self._pubsub.unsubscribe(channel)
        del self._sinks[channel.encode()]
        return data

    async def flush(self) -> None:
        if self._pipeline is not None:
            await self._pipeline.execute()
