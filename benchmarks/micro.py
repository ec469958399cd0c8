"""What do a merge, a join and routing by key cost in one process?

Setup     The set by itself; a `Node` alone, whose joins use `wait=False`; and a publisher whose
          queue group is on another node of the process.
Measures  Each step in a loop, garbage collector on, `--repeat` times: CPU time of the thread, or
          for `Node.join` of the process. The best repeat counts, since anything above it is noise
          from other processes.
Excludes  Building the arguments.
Run       python -m benchmarks.micro --repeat 5
          python -m benchmarks.micro --keys
Prints    One JSON line a step: us (best), us_median, n.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from statistics import median
from time import process_time, thread_time

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.progress import steps
from crdtpubsub import Node
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub.coordination import owner
from crdtpubsub.names import NodeId

ME, OTHER = NodeId("1" * 32), NodeId("2" * 32)

Found = dict[str, tuple[float, int]]
"""Step -> seconds, and how often it was done."""

SMALLER = 1
"""Divides the repetitions of each step, for smoke tests."""


def few(n: int) -> int:
    return max(1, n // SMALLER)


def joins(channels: int, members: int) -> MemberSet:
    made = MemberSet(OTHER)
    for channel in range(channels):
        for client in range(members):
            made.join(f"channel-{channel:05}", f"client-{channel * members + client:06}")
    return made


def timed(work: Callable[[], object], n: int) -> tuple[float, int]:
    start = thread_time()
    work()
    return thread_time() - start, n


def set_merge(channels: int, members: int, slice_births: int) -> tuple[float, int]:
    theirs = joins(channels, few(members))
    total = channels * few(members)
    deltas = [
        theirs.delta(OTHER, (low, min(low + slice_births, total + 1)))
        for low in range(1, total + 1, slice_births)
    ]
    mine = MemberSet(ME)
    mine.add_owner(OTHER)

    def work() -> None:
        for delta in deltas:
            mine.merge(delta)

    took = timed(work, total)
    assert mine.size(OTHER) == total
    return took


def merge_steps() -> Found:
    return {
        f"MemberSet.merge, slices of 256, {channels} channels": set_merge(channels, members, 256)
        for channels, members in ((1, 30_000), (100, 300), (3000, 10))
    }


async def join_steps() -> Found:
    async with Node("tcp://127.0.0.1:*") as node:
        clients = [node.client(f"client-{number:05}") for number in range(few(10_000))]
        start = process_time()
        for client in clients:
            await node.join("crowd", client, wait=False)
        return {"Node.join, alone": (process_time() - start, len(clients))}


async def key_steps(workers: int) -> Found:
    """Publish by key to a queue group on another node; only the publisher's thread counts."""
    found: Found = {}
    async with (
        Node("tcp://127.0.0.1:*") as there,
        Node("tcp://127.0.0.1:*", seeds=[there.endpoint]) as here,
    ):
        clients = [there.client(f"worker-{number}") for number in range(workers)]
        await there.join_many([("jobs", client) for client in clients], queue="workers")
        await here.met(timeout=60)
        calls: dict[str, Callable[[int], object]] = {
            "coordination.owner": lambda key: owner(here, "jobs", key),
            "Node.publish_nowait by key": lambda key: here.publish_nowait("jobs", 1, key=key),
            "Node.publish_nowait in turn": lambda _: here.publish_nowait("jobs", 1),
        }
        for name, call in calls.items():
            call(0)
            keys = range(few(5000))
            found[f"{name}, {workers} workers"] = timed(partial(list, map(call, keys)), len(keys))
            await here.flush(timeout=60)
            changes, seconds = few(20), 0.0
            for key in range(changes):
                await clients.pop().close()
                clients.append(there.client())
                await clients[-1].join("jobs", queue="workers", wait="all", timeout=60)
                seconds += timed(partial(call, key), 1)[0]
            found[f"{name}, {workers} workers, first after a change"] = seconds, changes
    return found


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--repeat", type=int, default=3)
    cli.add_argument("--keys", action="store_true", help="only measure routing by key")
    args = cli.parse_args()
    for workers in steps((10, 1000), "keys among {} workers"):
        report_each([asyncio.run(key_steps(max(10, few(workers)))) for _ in range(args.repeat)])
    if not args.keys:
        report_each([merge_steps() for _ in steps(range(args.repeat), "merge")])
        report_each([asyncio.run(join_steps()) for _ in steps(range(args.repeat), "join")])


def report_each(runs: list[Found]) -> None:
    for name in runs[0]:
        report(name, [found[name] for found in runs])


def report(step: str, runs: list[tuple[float, int]]) -> None:
    each_us = [seconds / n * 1e6 for seconds, n in runs]
    emit(
        "micro",
        step,
        us=round(min(each_us), 3),
        us_median=round(median(each_us), 3),
        n=runs[0][1],
    )


if __name__ == "__main__":
    run_command(main)
