"""One user enters a room and the oldest leaves, or one changes its metadata. Rank 1 watches.

After each change, the watcher may `count` or list the `members`. With `publish`, each arrival is
announced to one listener, in a room whose other members have no queue, like browser tabs. Redis
has a hash of the members, and publishes each change.
"""

from collections import deque
from typing import Any, Literal

from benchmarks.wide_cases.clients import connect
from benchmarks.wide_cases.worker import Operation, Worker
from benchmarks.workload.buses import WAIT_S, spawn

Change = Literal["update", "enter", "count", "members", "publish"]


def _meta(n: int) -> dict[str, Any]:
    return {"name": f"user {n}", "away": False, "seen": n}


async def presence(worker: Worker, change: Change, *, size: int) -> Operation:
    return await (_ours if worker.is_ours else _redis)(worker, change, size)


async def _ours(worker: Worker, change: Change, size: int) -> Operation:
    bus, data = await connect(worker)
    node = worker.node
    online = deque[Any]()

    async def enter(n: int) -> None:
        online.append(node.client(f"u{n}", max_pending=0))
        await online[-1].join("room", meta=_meta(n))

    async def watch(events: Any) -> None:
        async for event in events:
            if change == "count":
                node.count("room")
            elif change == "members":
                _ = [member.meta for member in node.members("room")]
            for member in event.updated if change == "update" else event.joined:
                worker.count(member.meta)

    async def call(n: int) -> None:
        if change == "update":
            await online[n % size].update("room", meta=_meta(n + size))
            return
        await enter(n + size)
        await online.popleft().close()
        if change == "publish":
            await node.publish("room", data)

    for n in range(0 if worker.rank else size):
        await enter(n)
    if worker.rank == 1:
        await node.wait_for("room", size, timeout=WAIT_S)
        if change == "publish":
            await bus.listen(lambda _: None, "room")
        events = node.watch("room")
        await anext(events)
        spawn(watch(events))
    return call


async def _redis(worker: Worker, change: Change, size: int) -> Operation:
    bus, data = await connect(worker)
    client = bus.client

    async def on_change(item: object) -> None:
        if change == "count":
            await client.hlen("room")
        elif change == "members":
            _ = [*map(bus.unpack, (await client.hgetall("room")).values())]
        worker.count(item)

    async def call(n: int) -> None:
        user = f"u{n % size if change == 'update' else n + size}"
        arrival = client.pipeline(transaction=False).hset("room", user, bus.pack(_meta(n)))
        await arrival.publish("in", bus.pack((user, _meta(n)))).execute()
        if change != "update":
            departure = client.pipeline(transaction=False).hdel("room", f"u{n}")
            await departure.publish("out", bus.pack(n)).execute()
        if change == "publish":
            await bus.publish("out", data)

    if worker.rank == 0:
        await client.hset("room", mapping={f"u{n}": bus.pack(_meta(n)) for n in range(size)})
    if worker.rank == 1:
        await bus.listen(on_change, "in")
        await bus.listen(lambda _: None, "out")
    return call
