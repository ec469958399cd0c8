"""Workloads on the clients of all systems. Each sets up one worker, and returns the operation."""

from functools import partial
from random import Random
from time import monotonic
from typing import Any, Final

from benchmarks.workload.buses import Redis
from benchmarks.workload.worker import Operation, Worker

_DRAWS: Final = 1 << 17


def event(n: int) -> dict[str, Any]:
    return {
        "type": "chat.message",
        "n": n,
        "at": monotonic(),
        "user": 4711,
        "text": "see you at noon",
    }


async def rooms(worker: Worker) -> Operation:
    """Events to random rooms."""
    bus, names = await worker.connect(), [f"room.{index}" for index in range(1000)]
    for index, name in enumerate(names):
        if 1 + index % (worker.case.workers - 1) == worker.rank:
            await bus.listen(name, worker.record)
    order = Random(1).choices(names, k=_DRAWS)
    return lambda n: bus.publish(order[n % _DRAWS], event(n))


async def rpc(worker: Worker) -> Operation:
    bus = await worker.connect()

    async def call(n: int) -> None:
        reply = await bus.request("echo", event(n))
        assert reply["n"] == n
        worker.record(reply)

    if worker.rank:
        await bus.serve("echo", lambda data: data)
    return call


async def jobs(worker: Worker) -> Operation:
    bus = await worker.connect()
    if worker.rank:
        await bus.listen("jobs", worker.record, queue="workers")
    publish = partial(bus.publish, command="RPUSH") if isinstance(bus, Redis) else bus.publish
    return lambda n: publish("jobs", event(n))


async def churn(worker: Worker) -> Operation:
    """Subscribe to a new channel, ask another worker to publish there, receive, and leave."""
    bus, workers = await worker.connect(), worker.case.workers

    async def call(n: int) -> None:
        ask = partial(bus.publish, f"ask.{1 + n % (workers - 1)}", n)
        worker.record(await bus.receive_once(f"fresh.{n}", ask))

    await bus.listen(f"ask.{worker.rank}", lambda n: bus.publish(f"fresh.{n}", event(n)))
    return call
