"""Presence: users enter and leave 1,000 rooms, and another process watches each room.

Redis has a hash for each room, and publishes each change. NATS has a JetStream key-value bucket in
memory. Neither removes the users of a crashed process. Our users join without waiting.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from importlib import import_module
from typing import Any, Final

from benchmarks.systems.packing import pack, unpack
from benchmarks.workload.buses import WAIT_S, spawn
from benchmarks.workload.shapes import event
from benchmarks.workload.worker import Operation, Worker

ROOMS: Final = 1000
ONLINE: Final = 500

Leave = Callable[[], Awaitable[object]]
Enter = Callable[[str, str, object], Awaitable[Leave]]
"""Takes a room, a user and the metadata."""


async def presence(worker: Worker) -> Operation:
    """One user enters, and the oldest leaves. A room's name starts with the rank of its watcher."""
    connect = _ours if worker.is_ours else _nats if worker.system == "nats" else _redis
    enter, online = await connect(worker, f"{worker.rank}."), deque[Leave]()
    rooms = [f"{1 + index % (worker.case.workers - 1)}.room{index}" for index in range(ROOMS)]

    async def replace_user(n: int) -> None:
        online.append(await enter(rooms[n % ROOMS], f"user{n}", event(n)))
        if len(online) > ONLINE:
            await online.popleft()()

    return replace_user


async def _ours(worker: Worker, prefix: str) -> Enter:
    node = await worker.start_node()
    changes = node.watch(prefix=prefix)
    await anext(changes)  # the snapshot

    async def watch() -> None:
        async for change in changes:
            for member in change.joined:
                worker.record(member.meta)

    async def enter(room: str, user: str, meta: object) -> Any:
        client = node.client(user)
        await client.join(room, meta=meta, wait=False)
        return client.close

    spawn(watch())
    return enter


async def _nats(worker: Worker, prefix: str) -> Enter:
    jetstream = (await import_module("nats").connect(worker.url)).jetstream(timeout=WAIT_S)
    bucket = await jetstream.create_key_value(bucket="rooms", storage="memory")
    changes = await bucket.watch(f"{prefix}>")

    async def watch() -> None:
        async for entry in changes:
            if entry and entry.value:
                worker.record(unpack(entry.value))

    async def enter(room: str, user: str, meta: object) -> Leave:
        await bucket.put(f"{room}.{user}", pack(meta))
        return partial(bucket.delete, f"{room}.{user}")

    spawn(watch())
    return enter


async def _redis(worker: Worker, prefix: str) -> Enter:
    client = import_module("redis.asyncio").from_url(worker.url)
    changes, pipeline = client.pubsub(), partial(client.pipeline, transaction=False)
    await changes.psubscribe(f"{prefix}*")
    await changes.get_message(timeout=WAIT_S)  # the acknowledgement

    async def watch() -> None:
        async for item in changes.listen():
            if (meta := unpack(item["data"])[1]) is not None:
                worker.record(meta)

    async def leave(room: str, user: str) -> None:
        await pipeline().hdel(room, user).publish(room, pack((user, None))).execute()

    async def enter(room: str, user: str, meta: object) -> Leave:
        await pipeline().hset(room, user, pack(meta)).publish(room, pack((user, meta))).execute()
        return partial(leave, room, user)

    spawn(watch())
    return enter
