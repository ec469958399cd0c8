"""What does a job cost that survives its worker, beside Redis Streams and NATS JetStream?

Setup     One process publishes small jobs to four worker processes, which do nothing with them. In
          each round, the systems take turns, with new processes.
Measures  CPU time of all processes and the server for each job, and jobs a second until all are
          done, as the median of the rounds.
Excludes  Starting the processes.
Compares  `ours` is a queue group with default settings. `redis` is a consumer group of a stream,
          and `nats` a pull consumer of a JetStream work queue. Both keep the jobs in memory,
          publish and fetch 100 at a time, and acknowledge each job after reading it.
Run       python -m benchmarks.acked_jobs
Prints    cpu_us, per_s, and cpu_ratio, which divides by the better rival's CPU time; lost.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from importlib import import_module
from statistics import median
from time import monotonic
from typing import Any, Final

import msgpack

from benchmarks.free_workers import CHUNK, WORKERS, Results, is_installed
from benchmarks.harness.arena import Arena
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import RECEIVE_S, Children, Pipe, cpu_seconds
from benchmarks.harness.progress import steps
from crdtpubsub import Node

OnJob = Callable[[object], None]


def job(number: int) -> dict[str, object]:
    return {"id": number, "task": "resize", "path": "uploads/2027/01/picture.jpg", "width": 640}


class Ours:
    async def connect(self, stack: AsyncExitStack, _server: str, cluster: str) -> None:
        self._node = await stack.enter_async_context(Node(cluster=cluster, state_dir=None))

    async def create_queue(self) -> None:
        """A queue group needs no declaration."""

    async def subscribe(self) -> None:
        self._jobs = await self._node.subscribe("jobs", queue="workers")

    async def wait_for_workers(self) -> None:
        await self._node.wait_for("jobs", WORKERS, timeout=RECEIVE_S)

    async def work(self, on_job: OnJob) -> None:
        async for message in self._jobs:
            on_job(message.data)

    async def publish(self, numbers: range) -> None:
        for number in numbers:
            await self._node.publish("jobs", job(number))


class Redis:
    async def connect(self, stack: AsyncExitStack, server: str, _cluster: str) -> None:
        redis = import_module("redis.asyncio")
        self._client = redis.from_url(f"redis://{server}", protocol=2, socket_timeout=None)
        stack.push_async_callback(self._client.aclose)

    async def create_queue(self) -> None:
        await self._client.xgroup_create("jobs", "workers", mkstream=True)

    async def subscribe(self) -> None:
        await self._client.ping()

    async def wait_for_workers(self) -> None:
        """The stream keeps the jobs for them."""

    async def work(self, on_job: OnJob) -> None:
        client = self._client
        name = str(os.getpid())
        while True:
            for _, entries in await client.xreadgroup("workers", name, {"jobs": ">"}, CHUNK, 1000):
                for _, fields in entries:
                    on_job(msgpack.unpackb(fields[b"job"]))
                await client.xack("jobs", "workers", *[key for key, _ in entries])

    async def publish(self, numbers: range) -> None:
        pipeline = self._client.pipeline(transaction=False)
        for number in numbers:
            pipeline.xadd("jobs", {"job": msgpack.packb(job(number))})
        await pipeline.execute()


class Nats:
    async def connect(self, stack: AsyncExitStack, server: str, _cluster: str) -> None:
        self._client = await import_module("nats").connect(f"nats://{server}")
        stack.push_async_callback(self._client.close)

    async def create_queue(self) -> None:
        streams = self._client.jetstream()
        await streams.add_stream(
            name="jobs", subjects=["jobs"], storage="memory", retention="workqueue"
        )
        await streams.add_consumer("jobs", durable_name="workers", ack_policy="explicit")

    async def subscribe(self) -> None:
        self._jobs = await self._client.jetstream().pull_subscribe_bind("workers", "jobs")

    async def wait_for_workers(self) -> None:
        """The stream keeps the jobs for them."""

    async def work(self, on_job: OnJob) -> None:
        while True:
            with suppress(TimeoutError):
                for message in await self._jobs.fetch(CHUNK, timeout=1):
                    on_job(msgpack.unpackb(message.data))
                    await message.ack()

    async def publish(self, numbers: range) -> None:
        for number in numbers:
            await self._client.publish("jobs", msgpack.packb(job(number)))
        await self._client.flush()


SYSTEMS: Final[dict[str, Any]] = {"ours": Ours, "redis": Redis, "nats": Nats}


async def worker(pipe: Pipe, name: str, where: tuple[str, str], done: Results, rank: int) -> None:
    def on_job(_data: object) -> None:
        done.done[rank] += 1

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        system = SYSTEMS[name]()
        await system.connect(stack, *where)
        await system.subscribe()
        working = tasks.create_task(system.work(on_job))
        pipe.send("ready")
        await pipe.receive_async()
        working.cancel()


async def publisher(pipe: Pipe, name: str, where: tuple[str, str], jobs: int) -> None:
    async with AsyncExitStack() as stack:
        system = SYSTEMS[name]()
        await system.connect(stack, *where)
        await system.create_queue()
        pipe.send("created")
        await system.wait_for_workers()
        pipe.send("ready")
        await pipe.receive_async()
        for first in range(0, jobs, CHUNK):
            await system.publish(range(first, min(first + CHUNK, jobs)))
        await pipe.receive_async()


def measure(name: str, jobs: int) -> tuple[float, float, int]:
    """Return the CPU time of a job in µs, the jobs a second, and the lost jobs."""
    results = Results(jobs=0)
    options = ["--jetstream"] if name == "nats" else []
    with Arena(name, *options) as arena, Children() as children:
        where = arena.server, f"acked-jobs-{os.getpid()}"
        boss = children.start(publisher, name, where, jobs)
        boss.receive()
        workers = [children.start(worker, name, where, results, rank) for rank in range(WORKERS)]
        for child in [*workers, boss]:
            child.receive()
        pids = [*arena.servers, *[child.pid for child in [*workers, boss]]]
        cpu_before_s = sum(map(cpu_seconds, pids))
        began_at = monotonic()
        boss.send("publish")
        asyncio.run(results.wait_until_done(jobs))
        took_s = monotonic() - began_at
        cpu_s = sum(map(cpu_seconds, pids)) - cpu_before_s
    return 1e6 * cpu_s / jobs, jobs / took_s, jobs - sum(results.done)


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("--only", nargs="+", choices=SYSTEMS, default=[*SYSTEMS])
    cli.add_argument("--repeat", type=int, default=5, help="rounds")
    cli.add_argument("--jobs", type=int, default=100_000, help="in each round")
    options = cli.parse_args()
    runs: dict[str, list[tuple[float, float, int]]] = {
        name: [] for name in filter(is_installed, options.only)
    }
    for _ in steps(range(options.repeat), "acknowledged jobs"):
        for name in steps([*runs]):
            runs[name].append(measure(name, options.jobs))
    cpu_us = {name: median(cost for cost, _, _ in rounds) for name, rounds in runs.items()}
    rivals_us = [cost for name, cost in cpu_us.items() if name != "ours"]
    for name, rounds in runs.items():
        figures = {"cpu_us": round(cpu_us[name], 2), "per_s": round(median(x[1] for x in rounds))}
        if rivals_us:
            figures["cpu_ratio"] = round(cpu_us[name] / min(rivals_us), 3)
        emit("acked_jobs", "small", system=name, **figures, lost=sum(x[2] for x in rounds))
    return int(any(lost for rounds in runs.values() for _, _, lost in rounds))


if __name__ == "__main__":
    run_command(main)
