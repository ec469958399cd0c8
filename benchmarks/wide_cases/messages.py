"""Broadcasts, requests and jobs. Each shape sets up one worker, and returns the operation."""

import asyncio
import inspect
import os
import subprocess
import sys
from functools import partial
from importlib import import_module
from typing import Any, Final
from zlib import crc32

from benchmarks.wide_cases.clients import connect
from benchmarks.wide_cases.worker import Operation, Worker
from benchmarks.workload.buses import WAIT_S, spawn


async def flood(
    worker: Worker, kind: str = "small", *, both: bool = False, headers: bool = False, **node: bool
) -> Operation:
    """To 20 rooms in turn. With `both`, the publisher's process has a subscriber in each, too."""
    bus, data = await connect(worker, kind, **node)
    names = [f"room.{i}" for i in range(20)]
    for name in names if worker.rank or both else ():
        await bus.listen(worker.count, name)
    if headers:
        more = {"tenant": "acme", "content-type": "application/msgpack", "source": "web-1"}
        return lambda n: bus.publish(names[n % 20], data, headers={"id": str(n), **more})
    return lambda n: bus.publish(names[n % 20], data)


async def nobody(worker: Worker) -> Operation:
    """Each message is for another user, who is offline."""
    bus, data = await connect(worker)
    return lambda n: bus.publish(f"user.{n}", data)


async def pattern(worker: Worker, *, patterns: int = 1, names: int = 10**9) -> Operation:
    bus, data = await connect(worker)
    options = {"wait": False} if worker.is_ours else {}
    for i in range(patterns if worker.rank else 0):
        await bus.listen(worker.count, pattern=f"tenant{i}.orders.*", **options)
    return lambda n: bus.publish(f"tenant{n % patterns}.orders.{n % names}", data)


async def rpc(worker: Worker, kind: str, *, secret: bool = False) -> Operation:
    bus, data = await connect(worker, kind, secret=secret)
    if worker.rank:
        await bus.serve("echo")

    async def call(n: int) -> None:
        worker.count(await bus.request("echo", data))

    return call


async def confirm(worker: Worker) -> Operation:
    """NATS: a request with an empty reply."""
    bus, data = await connect(worker, "nested")

    async def answer(message: Any) -> None:
        worker.count(bus.unpack(message.data))
        await message.respond(b"")

    if worker.is_ours:
        if worker.rank:
            await bus.listen(worker.count, "orders")
        return lambda n: bus.publish("orders", data, confirm=WAIT_S)
    if worker.rank:
        await bus.client.subscribe("orders", cb=answer)
    return lambda n: bus.client.request("orders", bus.pack(data), WAIT_S)


async def send(worker: Worker, *, clients: int) -> Operation:
    """NATS: a subject for each client."""
    bus, data = await connect(worker)
    for i in range(clients if worker.rank else 0):
        await bus.listen(worker.count, "all" if worker.is_ours else f"client.{i}")
    if not worker.is_ours:
        return lambda n: bus.publish(f"client.{n % clients}", data)
    node = worker.node
    members = await node.wait_for("all", clients, timeout=WAIT_S)
    return lambda n: node.send(members[n % clients], data)


async def ask_all(worker: Worker, *, servers_each: int) -> Operation:
    bus, data = await connect(worker)
    request_all = import_module("crdtpubsub.coordination").request_all
    servers = servers_each * (worker.case.processes - 1)
    for _ in range(servers_each if worker.rank else 0):
        await bus.serve("all")

    async def call(n: int) -> None:
        if worker.is_ours:
            replies = await request_all(worker.node, "all", data, timeout=WAIT_S)
            answers = [reply.data for reply in replies.values()]
        else:
            inbox = await bus.client.subscribe(bus.client.new_inbox())
            await bus.client.publish("all", bus.pack(data), reply=inbox.subject)
            answers = [bus.unpack((await inbox.next_msg(WAIT_S)).data) for _ in range(servers)]
            await inbox.unsubscribe()
        assert len(answers) == servers
        worker.count(answers)

    return call


async def jobs(worker: Worker, *, prefetch: int) -> Operation:
    """Redis: `BLMPOP` with the prefetch as its count; or a consumer group, with `XACK`."""
    bus, data = await connect(worker)
    count = prefetch or 1

    async def pop() -> None:
        while True:
            _, items = await bus.client.blmpop(0, 1, "jobs", direction="LEFT", count=count)
            for item in items:
                worker.count(bus.unpack(item))

    async def read_and_acknowledge() -> None:
        name = str(worker.rank)
        while True:
            ((_, entries),) = await bus.client.xreadgroup("workers", name, {"jobs": ">"}, count, 0)
            for _, fields in entries:
                worker.count(bus.unpack(fields[b"job"]))
            await bus.client.xack("jobs", "workers", *[key for key, _ in entries])

    if worker.is_ours:
        if worker.rank:
            await bus.listen(worker.count, "jobs", queue="workers", prefetch=prefetch)
        return lambda n: bus.publish("jobs", data)
    if worker.system == "redis":
        if worker.rank:
            spawn(pop())
        return lambda n: bus.execute("RPUSH", "jobs", bus.pack(data))
    if worker.rank:
        create = bus.client.pipeline(transaction=False)
        create.xgroup_create("jobs", "workers", mkstream=True)
        await create.execute(raise_on_error=False)  # it fails for all workers but the first
        spawn(read_and_acknowledge())
    return lambda n: bus.execute("XADD", "jobs", "*", "job", bus.pack(data))


async def keys(worker: Worker) -> Operation:
    """NATS: a subject for each worker, chosen by CRC-32."""
    bus, data = await connect(worker)
    for i in range(20 if worker.rank else 0):
        channel = "jobs" if worker.is_ours else f"jobs.{(worker.rank - 1) * 20 + i}"
        await bus.listen(worker.count, channel, queue="q")
    if worker.is_ours:
        return lambda n: bus.publish("jobs", data, key=f"order-{n}")
    return lambda n: bus.publish(f"jobs.{crc32(f'order-{n}'.encode()) % 60}", data)


async def churn(worker: Worker, **node: bool) -> Operation:
    """Subscribe to a new channel, ask another process to publish there, receive, and leave."""
    bus, data = await connect(worker, "small", **node)
    others = worker.case.processes - 1
    publish = bus.post if worker.system == "bare" else bus.publish
    await bus.listen(lambda n: publish(f"fresh.{n}", data), f"ask.{worker.rank}")

    async def call(n: int) -> None:
        ask = partial(bus.publish, f"ask.{1 + n % others}", n)
        worker.count(await bus.receive_once(f"fresh.{n}", ask))

    return call


async def idle(worker: Worker) -> Operation:
    """An operation is one second without traffic."""
    bus, _ = await connect(worker)
    await bus.listen(worker.count, "quiet")

    async def second(n: int) -> None:
        await asyncio.sleep(1)
        worker.count(n)

    return second


_OUR_SCRIPT: Final = """
import crdtpubsub
with crdtpubsub.SyncNode({}) as node:
    node.publish("in", 1)
"""
_REDIS_SCRIPT: Final = """
import sys, msgpack, redis
redis.from_url(sys.argv[1]).publish("in", msgpack.packb(1))
"""
_NATS_SCRIPT: Final = """
import sys
sys.modules["aiohttp"] = None  # nats-py imports it only if it is installed
import asyncio, msgpack, nats
async def main():
    client = await nats.connect(sys.argv[1])
    await client.publish("in", msgpack.packb(1))
    await client.drain()
asyncio.run(main())
"""


async def script(worker: Worker) -> Operation:
    """A new interpreter publishes one message. It does not wait for its peers, if it can choose."""
    bus, _ = await connect(worker)
    if worker.rank:
        await bus.listen(worker.count, "in")
    if worker.is_ours:
        can_choose = "wait_for_peers" in inspect.signature(type(worker.node)).parameters
        code = _OUR_SCRIPT.format("wait_for_peers=False" if can_choose else "")
    else:
        code = _NATS_SCRIPT if worker.system == "nats" else _REDIS_SCRIPT
    command = [sys.executable, "-c", code, worker.url]
    caching = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}  # an installed package has bytecode
    run = partial(subprocess.run, check=True, cwd=worker.tree, env=caching)
    if worker.is_ours and not worker.rank:
        await asyncio.to_thread(run, [sys.executable, "-c", "import crdtpubsub"])
    return lambda n: asyncio.to_thread(run, command)
