"""What does it cost to form a large cluster, as a mesh and over a broker?

Setup     Processes on loopback with a secret, started at once or in waves. Each node subscribes to
          one channel. By default, the workers run at a lower priority than the broker, which would
          have a machine of its own. A wave has the normal priority until it has joined: a new node
          shakes hands with all others, and an equal share of two cores is too little for that.
Measures  Forming: until every node lists all members; time, CPU time with the broker's, open files,
          memory, and connections to the broker that failed. With `--script`, also the idle CPU
          time, and a script that publishes once.
Excludes  Imports, and deriving the keys.
Run       python -m benchmarks.fleet --nodes 40 --over mesh nats redis --repeat 3
          python -m benchmarks.fleet --nodes 300 --over nats --script
          python -m benchmarks.fleet --nodes 300 --nice 0    # a broker that is short of CPU
          python -m benchmarks.fleet --nodes 1000 --per-process 4 --wave 10 --slow-timers
Prints    A JSON line for each step. `false_downs` must be 0; `listed` is the share of members seen.
"""

import argparse
import asyncio
import ctypes
import gc
import multiprocessing
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final

from benchmarks.cluster_size import SECRET
from benchmarks.harness.arena import Arena
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit, log
from benchmarks.harness.processes import Child, Children, Pipe, cpu_seconds, rss_bytes
from benchmarks.harness.progress import PROGRESS, steps
from crdtpubsub import Config, Node, PeerDown, SyncNode
from tests.support.ports import free_port

IDLE_S: Final = 10.0
AFTERMATH_S: Final = 11.0
"""Nodes probe more for ten seconds after a peer has failed or returned."""
SLOW_TIMERS: Final = Config(probe_interval_s=5, gossip_interval_s=10)
SHARED_MODULES: Final = [
    "benchmarks.cluster_size",
    "crdtpubsub._transport.broker.nats",
    "crdtpubsub._transport.broker.seal",
]
"""Imported once for all workers, which saves 10 MB in each."""


class Worker:
    """The nodes of one process. The benchmark calls the public methods."""

    def __init__(self, nodes: list[Node]) -> None:
        self._nodes = nodes
        self._tasks: list[asyncio.Task[None]] = []
        self._downs_at: list[float] = []

    async def start(self) -> None:
        self._readers = []
        for node in self._nodes:
            await node.start()
            self._readers.append(await node.subscribe("room", wait=False))

    async def set_nice(self, nice: int) -> None:
        for thread in os.listdir("/proc/self/task"):  # noqa: PTH208
            with suppress(ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, int(thread), nice)

    async def record_downs(self) -> None:
        """Begin after forming, where reading each `PeerUp` would slow the nodes."""
        self._tasks = [asyncio.create_task(self._record_downs(node)) for node in self._nodes]

    async def _record_downs(self, node: Node) -> None:
        async for notice in node.events():
            if isinstance(notice, PeerDown):
                self._downs_at.append(monotonic())

    async def see(self, members: int, until: float) -> int:
        """Wait for that many members; return how many all nodes list."""
        for node in self._nodes:
            while node.count("room") != members and monotonic() < until:  # noqa: ASYNC110
                await asyncio.sleep(max(0.1, members / 200))  # waking for each change costs more
        return sum(node.count("room") for node in self._nodes)

    async def downs(self) -> list[float]:
        return self._downs_at

    async def counter(self, name: str) -> int:
        return sum(node.stats().counters.get(name, 0) for node in self._nodes)

    async def read(self, *expected: str) -> None:
        for reader in self._readers:
            assert [(await reader.get()).data for _ in expected] == [*expected]


async def work(pipe: Pipe, options: list[dict[str, Any]]) -> None:
    gc.freeze()  # or the first full collection would copy every inherited page
    worker = Worker([Node(secret=SECRET, **each) for each in options])
    if len(options) > 1:
        # Starved threads would otherwise spend a third of their time passing the GIL.
        sys.setswitchinterval(0.1)
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        ctypes.CDLL(None).malloc_trim(0)  # glibc keeps 16 MiB after a second key derivation
    pipe.send("ready")
    while (order := await pipe.receive_async(1e6)) is not None:
        pipe.send(await getattr(worker, order[0])(*order[1:]))


class Fleet:
    def __init__(self, arena: Arena, children: Children, args: argparse.Namespace) -> None:
        self.workers: list[Child] = []
        self._arena, self._children = arena, children
        self._per_process, self._limit_s, self._nice = args.per_process, args.limit_s, args.nice
        self._config = SLOW_TIMERS if args.slow_timers else Config()
        self._seed = f"tcp://127.0.0.1:{free_port()}"
        self._options: dict[str, Any] = {"seeds": [self._seed]}
        if arena.server:
            self._options = {"broker": f"{arena.system}://{arena.server}"}

    def prepare(self, processes: int) -> list[Child]:
        new: list[Child] = []
        for _ in range(processes):
            options = [self._options] * self._per_process
            if not (new or self._arena.server):
                options[0] = {"bind": self._seed}
            options = [each | {"config": self._config} for each in options]
            new.append(self._children.start(work, options))
        for child in new:
            child.receive(self._limit_s)
        return new

    def call(self, *order: object, among: list[Child] | None = None) -> list[Any]:
        for child in among or self.workers:
            child.send(order)
        return [child.receive(2 * self._limit_s) for child in among or self.workers]

    def listed(self, since: float, among: list[Child] | None = None) -> float:
        nodes = len(among or self.workers) * self._per_process
        return float(sum(self.call("see", nodes, since + self._limit_s, among=among)) / nodes**2)

    def _cpu_s(self) -> dict[int, float]:
        pids = [*(child.pid for child in self.workers), *self._arena.servers]
        return {pid: cpu_seconds(pid) for pid in pids}

    @contextmanager
    def step(self, name: str) -> Iterator[dict[str, float]]:
        over = self._arena.system if self._arena.server else "mesh"
        case = f"{len(self.workers) * self._per_process} nodes over {over}: {name}"
        figures: dict[str, float] = {}
        before, began_at = self._cpu_s(), monotonic()
        with PROGRESS.step(name):
            yield figures
        figures["took_s"] = monotonic() - began_at
        figures["cpu_s"] = sum(x - before.get(pid, x) for pid, x in self._cpu_s().items())
        figures.setdefault("false_downs", sum(map(len, self.call("downs"))))
        emit("fleet", case, **{key: round(value, 3) for key, value in figures.items()})

    def form(self, wave: int) -> bool:
        """Start `wave` processes at a time; return whether all list each other."""
        with self.step("forming") as figures:
            began_at, pid = monotonic(), self.workers[-1].pid
            files = len([*Path(f"/proc/{pid}/fd").iterdir()])
            for at in range(0, len(self.workers), wave):
                new = self.workers[at : at + wave]
                self.call("set_nice", 0 if wave < len(self.workers) else self._nice, among=new)
                self.call("start", among=new)
                figures["listed"] = self.listed(began_at, self.workers[: at + wave])
                if wave < len(self.workers):
                    self.call("set_nice", self._nice, among=new)
                    log(f"{at + wave} processes after {monotonic() - began_at:.0f} s")
            files = len([*Path(f"/proc/{pid}/fd").iterdir()]) - files
            figures["files_each"] = files / self._per_process
            figures["process_mb"] = rss_bytes(pid) / 1e6
            figures["broker_failures"] = sum(self.call("counter", "transport_broker_failures"))
            figures["false_downs"] = sum(self.call("counter", "returned"))
            figures["formed"] = figures["listed"] == 1  # the share is rounded
        self.call("record_downs")
        return bool(figures["formed"])

    def _cpu_s_of_a_node(self) -> float:
        total_s = sum(cpu_seconds(child.pid) for child in self.workers)
        return float(total_s / len(self.workers) / self._per_process)

    def script(self) -> None:
        sleep(AFTERMATH_S)
        with self.step("idle") as figures:
            began_at, cpu_s = monotonic(), self._cpu_s_of_a_node()
            sleep(IDLE_S)
            idle_share = (self._cpu_s_of_a_node() - cpu_s) / (monotonic() - began_at)
            figures["node_percent"] = 100 * idle_share
        script = SyncNode(secret=SECRET, config=self._config, wait_for_peers=False, **self._options)
        with self.step("a script") as figures:
            began_at, own_s = monotonic(), cpu_seconds(os.getpid())
            with script:
                script.publish("room", "script")
                script.flush(timeout=self._limit_s)
            figures["script_s"] = monotonic() - began_at
            figures["script_cpu_s"] = cpu_seconds(os.getpid()) - own_s
            self.call("read", "script")


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, default=40)
    cli.add_argument("--per-process", type=int, default=1)
    cli.add_argument("--over", nargs="+", choices=("mesh", "nats", "redis"), default=["nats"])
    cli.add_argument("--repeat", type=int, default=1)
    cli.add_argument("--limit-s", type=float, default=900.0, help="for each step")
    cli.add_argument("--wave", type=int, help="processes that start at a time; all by default")
    cli.add_argument("--nice", type=int, default=15, help="of the workers")
    cli.add_argument("--slow-timers", action="store_true", help="probe every 5 s, gossip every 10")
    cli.add_argument("--script", action="store_true", help="also idle, and run a script")
    args = cli.parse_args()
    multiprocessing.set_forkserver_preload(SHARED_MODULES)
    for over in steps(args.over * args.repeat):
        with Arena("ours" if over == "mesh" else over) as arena, Children() as children:
            fleet = Fleet(arena, children, args)
            fleet.workers = fleet.prepare(args.nodes // args.per_process)
            try:
                if fleet.form(args.wave or args.nodes) and args.script:
                    fleet.script()
            finally:
                for child in fleet.workers:
                    with suppress(OSError):
                        child.process.kill()


if __name__ == "__main__":
    run_command(main)
