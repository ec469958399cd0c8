"""What does an entry of a resumable stream cost, beside Redis Streams?

Setup     One process writes `--streams` streams, together `--rate` tokens a second, evenly spaced.
          Two workers each read half of them, one task for each stream, and both keep all copies.
Measures  CPU time of all processes, including the broker, from opening to the end of the streams.
          The median time to replay `--replay` entries in a process that has no copy. Resident
          memory and Python's allocated blocks around `--cycles` cycles of writing and expiry.
Excludes  Starting the processes.
Compares  redis-py with hiredis: `XADD`, and a blocking `XREAD` for each stream, without replicas.
          Both use msgpack and the event loop of asyncio.
Run       python -m benchmarks.streams --streams 100 1000
Prints    cpu_us and p50_ms of an entry; replay ms; start_mb, peak_mb, first_mb, last_mb, blocks.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from importlib import import_module
from statistics import median
from time import monotonic, sleep
from typing import Any

import msgpack

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Child, Children, Pipe, cpu_seconds, rss_bytes
from benchmarks.harness.progress import steps
from crdtpubsub import Node
from crdtpubsub.streams import Streams

Append = Callable[[object], Awaitable[object]]


class Ours:
    def __init__(self, streams: Streams) -> None:
        self.streams = streams

    @asynccontextmanager
    async def writer(self, name: str) -> AsyncIterator[Append]:
        async with self.streams.writer(name) as writer:
            yield writer.append

    async def delays(self, name: str) -> list[float]:
        return [monotonic() - entry.data[0] async for entry in self.streams.read(name)]


class Redis:
    def __init__(self, server: str) -> None:
        self.redis = import_module("redis.asyncio").from_url(
            f"redis://{server}", protocol=2, max_connections=10_000, socket_timeout=None
        )

    @asynccontextmanager
    async def writer(self, name: str) -> AsyncIterator[Append]:
        pack = msgpack.Packer().pack
        yield lambda data: self.redis.xadd(name, {"d": pack(data)})
        await self.redis.xadd(name, {"d": b""})
        await self.redis.expire(name, 300)

    async def delays(self, name: str) -> list[float]:
        delays: list[float] = []
        cursor = b"0"
        while True:
            ((_, entries),) = await self.redis.xread({name: cursor}, block=0)
            cursor = entries[-1][0]
            for _, fields in entries:
                if not fields[b"d"]:
                    return delays
                delays.append(monotonic() - msgpack.unpackb(fields[b"d"])[0])


async def write(system: Ours | Redis, names: list[str], entries: int, gap_s: float) -> None:
    async def one(name: str, at: float) -> None:
        await asyncio.sleep(at - monotonic())
        async with system.writer(name) as append:
            for number in range(entries):
                if gap_s:
                    await asyncio.sleep(at + number * gap_s - monotonic())
                await append([monotonic(), "a token"])

    now = monotonic()
    await asyncio.gather(*[one(x, now + n * gap_s / len(names)) for n, x in enumerate(names)])


async def read(system: Ours | Redis, names: list[str], entries: int) -> tuple[float, float]:
    """Return the duration, and the median delay of an entry."""
    began_at = monotonic()
    delays = await asyncio.gather(*map(system.delays, names))
    took_s = monotonic() - began_at
    assert {*map(len, delays)} == {entries}
    return took_s, median(map(median, delays))


async def memory(_: object) -> tuple[float, int]:
    return rss_bytes() / 1e6, sys.getallocatedblocks()


async def process(pipe: Pipe, server: str, cluster: str, options: dict[str, Any]) -> None:
    async with AsyncExitStack() as stack:
        system: Ours | Redis
        if server:
            system = Redis(server)
            stack.push_async_callback(system.redis.aclose)
        else:
            node = await stack.enter_async_context(Node(cluster=cluster))
            system = Ours(await stack.enter_async_context(Streams(node, **options)))
        while command := await pipe.receive_async():
            pipe.send(await command[0](system, *command[1:]))


def start(children: Children, server: str, **options: object) -> Child:
    child = children.start(process, server, f"streams-{os.getpid()}", options)
    child.ask([memory])
    return child


def stream(job: Child, workers: list[Child], names: list[str], entries: int, gap_s: float) -> float:
    for number, worker in enumerate(workers):
        worker.send([read, names[number :: len(workers)], entries])
    job.ask([write, names, entries, gap_s])
    return float(median([worker.receive()[1] for worker in workers]))


def compare(system: str, options: Any) -> None:
    with Arena(system) as arena, Children() as children:
        workers = [start(children, arena.server) for _ in range(2)]
        job = start(children, arena.server, keep_copies=False)
        pids = [*arena.servers, *[child.pid for child in (job, *workers)]]
        for count in steps(options.streams, "{} streams"):
            entries, names = options.entries // count, [f"{count}.{n}" for n in range(count)]
            before_s = sum(map(cpu_seconds, pids))
            delay_s = stream(job, workers, names, entries, count / options.rate)
            cpu_us = (sum(map(cpu_seconds, pids)) - before_s) / (count * entries) * 1e6
            emit("streams", f"{count} streams", system=system, cpu_us=cpu_us, p50_ms=delay_s * 1e3)
        guest = start(children, arena.server, keep_copies=False)
        job.ask([write, ["replay"], options.replay, 0])
        took_s = median([guest.ask([read, ["replay"], options.replay])[0] for _ in range(15)])
        emit("streams", "replay", system=system, ms=took_s * 1e3)


def expire(count: int, cycles: int, keep_s: float) -> None:
    with Children() as children:
        workers = [start(children, "") for _ in range(2)]
        job = start(children, "", keep_copies=False, keep_s=keep_s)
        peaks, rests = [], [workers[0].ask([memory])]
        for cycle in steps(range(cycles), "expiry"):
            stream(job, workers, [f"{cycle}.{n}" for n in range(count)], 200, 0)
            peaks.append(workers[0].ask([memory]))
            sleep(keep_s + 2)
            rests.append(workers[0].ask([memory]))
        emit(
            "streams",
            "memory of a worker",
            start_mb=rests[0][0],
            peak_mb=max(peaks)[0],
            first_mb=rests[1][0],
            last_mb=rests[-1][0],
            peak_blocks=max(peaks)[1],
            blocks=[blocks for _, blocks in rests],
        )


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--only", nargs="*", choices=["ours", "redis"], default=["ours", "redis"])
    cli.add_argument("--streams", type=int, nargs="*", default=[100, 1000])
    cli.add_argument("--rate", type=float, default=3000)
    cli.add_argument("--entries", type=int, default=30_000, help="of all streams together")
    cli.add_argument("--replay", type=int, default=10_000)
    cli.add_argument("--cycles", type=int, default=3)
    options = cli.parse_args()
    for system in steps(options.only):
        compare(system, options)
    if options.cycles:
        expire(max(options.streams, default=1000), options.cycles, keep_s=6)


if __name__ == "__main__":
    run_command(main)
