"""How long does a job wait for one of four workers, beside a NATS queue group and Redis's BRPOP?

Setup     One process publishes jobs at random times (Poisson) to four worker processes. A job is a
          sleep of 1 ms to 1 s (log-uniform), and the workers are busy 70 % of the time. In each
          round, the systems take turns with the same schedule, and with new processes.
          Empty jobs are published as fast as the workers take them, with 4,000 outstanding at most.
Measures  The wait from publishing a job until its work begins, over the jobs of all rounds. Empty
          jobs a second until all are done, as the median of the rounds. Lost jobs.
Excludes  Starting the processes.
Compares  `ours-0` and `ours-100` have that prefetch, and `ours` has default settings. `nats` is a
          queue group of nats-py. `redis` is redis-py with one `BRPOP` for each job; it pushes empty
          jobs 100 at a time. All use msgpack and the event loop of asyncio. `ideal` is computed
          from the schedule: one queue that costs no time.
Run       python -m benchmarks.free_workers
          python -m benchmarks.free_workers --only ours-0 redis --jobs 1000 --empty-s 0
Prints    p50_ms, p99_ms and max_ms of the wait, and p99_ratio, which divides by Redis's p99; per_s
          of empty jobs; lost.
"""

import argparse
import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from ctypes import c_double, c_int64
from heapq import heapreplace
from importlib import import_module
from itertools import accumulate
from math import isnan, nan
from multiprocessing.sharedctypes import RawArray
from random import Random
from statistics import median
from time import monotonic
from typing import Any, Final, NamedTuple

import msgpack

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit, log
from benchmarks.harness.processes import RECEIVE_S, Child, Children, Pipe
from benchmarks.harness.progress import steps
from benchmarks.harness.stats import percentile
from benchmarks.systems.registry import SYSTEMS
from crdtpubsub import Node

WORKERS: Final = 4
LOAD: Final = 0.7
SHORTEST_S: Final = 0.001
CHUNK: Final = 100
OUTSTANDING_MAX: Final = 4000
"""Empty jobs that are published and not done. They fit every buffer and queue on their way."""

POLL_S: Final = 0.001
GIVE_UP_S: Final = 10.0
"""If no job is done for this long, the remaining ones are lost."""

PREFETCH: Final = {"ours-0": 0, "ours-100": 100, "ours": None}
MIXED: Final = ("ours-0", "ours", "nats", "redis")
EMPTY: Final = ("ours-0", "ours-100", "ours", "redis")


class Job(NamedTuple):
    at_s: float  # since the start of the round
    work_s: float


class Results:
    """What the workers have done. It is in shared memory, so reporting a job costs no message."""

    def __init__(self, jobs: int) -> None:
        self.done = RawArray(c_int64, WORKERS)  # by worker
        self.waits_s = RawArray(c_double, [nan] * jobs)  # by job

    async def wait_until_done(self, jobs: int) -> bool:
        """Return False if the workers have stopped short of that many jobs."""
        last_done = sum(self.done)
        progress_at = monotonic()
        while (done := sum(self.done)) < jobs:
            if done > last_done:
                last_done = done
                progress_at = monotonic()
            elif monotonic() > progress_at + GIVE_UP_S:
                return False
            await asyncio.sleep(POLL_S)
        return True


# ---------------------------------------------------------------- the systems


class Ours:
    def __init__(self, node: Node, prefetch: int | None) -> None:
        self._node = node
        self._prefetch = prefetch

    async def subscribe(self) -> None:
        self._jobs = await self._node.subscribe("jobs", queue="workers", prefetch=self._prefetch)

    async def wait_for_workers(self) -> None:
        await self._node.wait_for("jobs", WORKERS, timeout=RECEIVE_S)

    async def publish(self, jobs: Sequence[object]) -> None:
        for job in jobs:
            await self._node.publish("jobs", job)

    async def jobs(self) -> AsyncIterator[Any]:
        async for message in self._jobs:
            yield message.data


class Nats:
    def __init__(self, client: Any) -> None:
        self._client = client
        self._pack = msgpack.Packer().pack

    async def subscribe(self) -> None:
        self._subscription = await self._client.subscribe("jobs", queue="workers")
        await self._client.flush()

    async def wait_for_workers(self) -> None:
        """The server knows them already."""

    async def publish(self, jobs: Sequence[object]) -> None:
        for job in jobs:
            await self._client.publish("jobs", self._pack(job))

    async def jobs(self) -> AsyncIterator[Any]:
        async for message in self._subscription.messages:
            yield msgpack.unpackb(message.data)


class Redis:
    def __init__(self, client: Any) -> None:
        self._client = client
        self._pack = msgpack.Packer().pack

    async def subscribe(self) -> None:
        """A list has no subscribers."""

    async def wait_for_workers(self) -> None:
        """A list keeps the jobs for them."""

    async def publish(self, jobs: Sequence[object]) -> None:
        await self._client.lpush("jobs", *map(self._pack, jobs))

    async def jobs(self) -> AsyncIterator[Any]:
        while True:
            _, packed = await self._client.brpop("jobs")
            yield msgpack.unpackb(packed)


System = Ours | Nats | Redis


async def connect(stack: AsyncExitStack, name: str, server: str, cluster: str) -> System:
    if name == "nats":
        client = await import_module("nats").connect(f"nats://{server}")
        stack.push_async_callback(client.close)
        return Nats(client)
    if name == "redis":
        redis = import_module("redis.asyncio")
        client = redis.from_url(f"redis://{server}", protocol=2, socket_timeout=None)
        stack.push_async_callback(client.aclose)
        await client.ping()
        return Redis(client)
    return Ours(await stack.enter_async_context(Node(cluster=cluster)), PREFETCH[name])


# ---------------------------------------------------------------- the processes


async def work(system: System, results: Results, rank: int) -> None:
    async for job in system.jobs():
        if job is not None:
            number, published_at, work_s = job
            results.waits_s[number] = monotonic() - published_at
            await asyncio.sleep(work_s)
        results.done[rank] += 1


async def worker(
    pipe: Pipe, where: tuple[str, str, str], results: Results, rank: int, limit_s: float
) -> None:
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        system = await connect(stack, *where)
        await system.subscribe()
        working = tasks.create_task(work(system, results, rank))
        pipe.send("ready")
        await pipe.receive_async(limit_s)
        working.cancel()


async def publish_mixed(system: System, results: Results, schedule: list[Job]) -> None:
    began_at = monotonic()
    for number, job in enumerate(schedule):
        await asyncio.sleep(began_at + job.at_s - monotonic())
        await system.publish([[number, monotonic(), job.work_s]])
    await results.wait_until_done(len(schedule))


async def publish_empty(system: System, results: Results, seconds: float) -> tuple[int, float]:
    """Return the number of published jobs, and the time until they were done."""
    published = 0
    began_at = monotonic()
    while monotonic() < began_at + seconds:
        if not await results.wait_until_done(published + CHUNK - OUTSTANDING_MAX):
            break
        await system.publish([None] * CHUNK)
        published += CHUNK
    await results.wait_until_done(published)
    return published, monotonic() - began_at


async def publisher(pipe: Pipe, where: tuple[str, str, str], results: Results) -> None:
    async with AsyncExitStack() as stack:
        system = await connect(stack, *where)
        await system.wait_for_workers()
        publish: Callable[..., Awaitable[object]]
        while command := await pipe.receive_async():
            publish, argument = command
            pipe.send(await publish(system, results, argument))


@contextmanager
def started(name: str, results: Results, limit_s: float) -> Iterator[Child]:
    """Start the server and the workers of a system, and yield its publisher."""
    with Arena(registered_name(name)) as arena, Children() as children:
        where = name, arena.server, f"free-workers-{os.getpid()}"
        workers = [children.start(worker, where, results, rank, limit_s) for rank in range(WORKERS)]
        for child in workers:
            child.receive()
        yield children.start(publisher, where, results)
        for child in workers:
            if not child.process.is_alive():
                child.receive()  # raises its error


def registered_name(name: str) -> str:
    return "ours" if name in PREFETCH else name


# ---------------------------------------------------------------- the measurements


def draw_schedule(rng: Random, jobs: int, longest_s: float) -> list[Job]:
    """Draw the jobs of a round. The gaps are scaled, so that each round has exactly the load."""
    works_s = [SHORTEST_S * (longest_s / SHORTEST_S) ** rng.random() for _ in range(jobs)]
    gaps = [rng.expovariate(1) for _ in range(jobs)]
    scale_s = sum(works_s) / (WORKERS * LOAD) / sum(gaps)
    return [Job(at * scale_s, work_s) for at, work_s in zip(accumulate(gaps), works_s, strict=True)]


def ideal_waits_s(schedule: list[Job]) -> list[float]:
    free_at_s = [0.0] * WORKERS  # a heap
    waits_s = []
    for job in schedule:
        begins_at_s = max(job.at_s, free_at_s[0])
        heapreplace(free_at_s, begins_at_s + job.work_s)
        waits_s.append(begins_at_s - job.at_s)
    return waits_s


def measure_waits_s(name: str, schedule: list[Job]) -> list[float]:
    """Return the waits of the jobs that were not lost."""
    results = Results(len(schedule))
    limit_s = RECEIVE_S + sum(job.work_s for job in schedule)
    with started(name, results, limit_s) as child:
        child.ask([publish_mixed, schedule], limit_s)
    return [wait_s for wait_s in results.waits_s if not isnan(wait_s)]


def compare_waits(names: list[str], options: argparse.Namespace) -> int:
    """Print the waits of each system, and return the number of lost jobs."""
    rng = Random(options.seed)
    waits_s: dict[str, list[float]] = {name: [] for name in [*names, "ideal"]}
    for _ in steps(range(options.repeat), "mixed jobs"):
        schedule = draw_schedule(rng, options.jobs, options.longest_s)
        waits_s["ideal"] += ideal_waits_s(schedule)
        for name in steps(names):
            waits_s[name] += measure_waits_s(name, schedule)
    jobs = options.repeat * options.jobs
    for name, waits in waits_s.items():
        figures: dict[str, float] = {}
        if waits:
            for key, percent in {"p50_ms": 50, "p99_ms": 99, "max_ms": 100}.items():
                figures[key] = round(1000 * percentile(waits, percent), 2)
            if redis_s := waits_s.get("redis"):
                figures["p99_ratio"] = round(percentile(waits, 99) / percentile(redis_s, 99), 3)
        emit("free_workers", "mixed", system=name, **figures, jobs=jobs, lost=jobs - len(waits))
    return sum(jobs - len(waits) for waits in waits_s.values())


def compare_rates(names: list[str], options: argparse.Namespace) -> int:
    """Print each system's rate of empty jobs, and return the number of lost jobs."""
    rates: dict[str, list[float]] = {name: [] for name in names}
    lost = dict.fromkeys(names, 0)
    limit_s = RECEIVE_S + options.empty_s
    for _ in steps(range(options.repeat), "empty jobs"):
        for name in steps(names):
            results = Results(jobs=0)
            with started(name, results, limit_s) as child:
                published, took_s = child.ask([publish_empty, options.empty_s], limit_s)
                done = sum(results.done)
            rates[name].append(done / took_s)
            lost[name] += published - done
    for name in names:
        emit(
            "free_workers", "empty", system=name, per_s=round(median(rates[name])), lost=lost[name]
        )
    return sum(map(abs, lost.values()))


def is_installed(name: str) -> bool:
    system = SYSTEMS[registered_name(name)]
    if missing := system.missing():
        log(f"{name} is skipped, because {', '.join(missing)} is not installed: {system.get}")
    return not missing


def main() -> int:
    cli = Parser(__name__)
    names = [*PREFETCH, "nats", "redis"]
    cli.add_argument("--only", nargs="+", choices=names, default=names)
    cli.add_argument("--repeat", type=int, default=3, help="rounds")
    cli.add_argument("--jobs", type=int, default=400, help="in each round; 0 skips the waits")
    cli.add_argument("--longest-s", type=float, default=1.0)
    cli.add_argument("--seed", type=int, default=1)
    cli.add_argument("--empty-s", type=float, default=2.0, help="in each round; 0 skips the rates")
    options = cli.parse_args()
    chosen = [*filter(is_installed, options.only)]
    lost = 0
    if options.jobs:
        lost += compare_waits([name for name in MIXED if name in chosen], options)
    if options.empty_s:
        lost += compare_rates([name for name in EMPTY if name in chosen], options)
    return int(bool(lost))


if __name__ == "__main__":
    run_command(main)
