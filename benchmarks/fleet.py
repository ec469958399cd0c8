"""What does a fleet cost over a broker, and does it hold through churn and a restart of the broker?

Setup     Processes on loopback with a secret and the default settings, all started at once. Each
          node subscribes to one channel. The workers run at a lower priority than the broker,
          which would have a machine of its own.
Measures  Forming: until every node lists all members; time, CPU time with the broker's, open files
          and memory. With `--faults` also: idle CPU time; a script that publishes once; ten seconds
          of joins and leaves on one node, while other nodes are replaced; a restart of the broker
          under traffic; a SIGKILL until the last `PeerDown`.
Excludes  Imports, and deriving the keys.
Run       python -m benchmarks.fleet --nodes 40 --over mesh nats redis --repeat 3
          python -m benchmarks.fleet --nodes 300 --over nats --faults
          python -m benchmarks.fleet --nodes 1000 --per-process 25 --over nats --limit-s 240
Prints    A JSON line for each step. `false_downs` must be 0; `listed` is the share of members seen.
"""

from __future__ import annotations

import asyncio
import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final

from benchmarks.cluster_size import SECRET
from benchmarks.harness.arena import Arena
from benchmarks.harness.output import emit, parser
from benchmarks.harness.processes import Child, Children, Pipe, cpu_seconds, rss_bytes
from crdtpubsub import Node, PeerDown, SyncNode
from tests.support.ports import free_port

CHURN_S: Final = 10.0
IDLE_S: Final = 5.0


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
            self._tasks.append(asyncio.create_task(self._record_downs(node)))
            self._readers.append(await node.subscribe("room", wait=False))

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

    async def publish(self, data: str) -> None:
        await self._nodes[0].publish("room", data)

    async def read(self, *expected: str) -> None:
        for reader in self._readers:
            assert [(await reader.get()).data for _ in expected] == [*expected]

    async def churn(self) -> None:
        until = monotonic() + CHURN_S
        while monotonic() < until:
            async with self._nodes[0].subscribe("lobby", wait=False):
                await asyncio.sleep(0.5)

    async def close(self) -> None:
        await asyncio.gather(*[node.close() for node in self._nodes])


async def work(pipe: Pipe, options: list[dict[str, Any]]) -> None:
    gc.freeze()  # or the first full collection would copy every inherited page
    worker = Worker([Node(secret=SECRET, **each) for each in options])
    os.nice(15)
    pipe.send("ready")
    while (order := await pipe.receive_async(1e6)) is not None:
        pipe.send(await getattr(worker, order[0])(*order[1:]))


class Fleet:
    def __init__(self, arena: Arena, children: Children, per_process: int, limit_s: float) -> None:
        self.workers: list[Child] = []
        self._arena, self._children = arena, children
        self._per_process, self._limit_s = per_process, limit_s
        self._seed = f"tcp://127.0.0.1:{free_port()}"
        self._options: dict[str, Any] = {"seeds": [self._seed]}
        if arena.server:
            self._options = {"broker": f"{arena.system}://{arena.server}"}

    def prepare(self, processes: int) -> list[Child]:
        new: list[Child] = []
        for _ in range(processes):
            options = [self._options] * self._per_process
            if not (self.workers or new or self._arena.server):
                options[0] = {"bind": self._seed}
            new.append(self._children.start(work, options))
        for child in new:
            child.receive(self._limit_s)
        return new

    def call(self, *order: object, among: list[Child] | None = None) -> list[Any]:
        for child in among or self.workers:
            child.send(order)
        return [child.receive(2 * self._limit_s) for child in among or self.workers]

    def listed(self, since: float) -> float:
        nodes = len(self.workers) * self._per_process
        return float(sum(self.call("see", nodes, since + self._limit_s)) / nodes**2)

    def _cpu_s(self) -> dict[int, float]:
        pids = [*(child.pid for child in self.workers), *self._arena.servers]
        return {pid: cpu_seconds(pid) for pid in pids}

    @contextmanager
    def step(self, name: str) -> Iterator[dict[str, float]]:
        over = self._arena.system if self._arena.server else "mesh"
        case = f"{len(self.workers) * self._per_process} nodes over {over}: {name}"
        figures: dict[str, float] = {}
        before, began_at = self._cpu_s(), monotonic()
        yield figures
        figures["took_s"] = monotonic() - began_at
        figures["cpu_s"] = sum(x - before.get(pid, x) for pid, x in self._cpu_s().items())
        figures.setdefault("false_downs", sum(map(len, self.call("downs"))))
        emit("fleet", case, **{key: round(value, 3) for key, value in figures.items()})

    def form(self) -> None:
        with self.step("forming") as figures:
            began_at, pid = monotonic(), self.workers[-1].pid
            files = len([*Path(f"/proc/{pid}/fd").iterdir()])
            self.call("start")
            figures["listed"] = self.listed(began_at)
            files = len([*Path(f"/proc/{pid}/fd").iterdir()]) - files
            figures["files_each"] = files / self._per_process
            figures["process_mb"] = rss_bytes(pid) / 1e6

    def suffer(self) -> None:
        with self.step("idle"):
            sleep(IDLE_S)
        script = SyncNode(secret=SECRET, **self._options)
        with self.step("a script") as figures:
            began_at, cpu_s = monotonic(), cpu_seconds(os.getpid())
            with script:
                script.publish("room", "script")
            figures["script_s"] = monotonic() - began_at
            figures["script_cpu_s"] = cpu_seconds(os.getpid()) - cpu_s
            self.call("read", "script")
        first, spare = self.workers[:1], self.prepare(3)
        with self.step("churn") as figures:
            first[0].send(("churn",))
            for new in spare:
                self.call("close", among=[self.workers.pop(1)])
                self.call("start", among=[new])
                self.workers.append(new)
            first[0].receive(self._limit_s)
            figures["listed"] = self.listed(monotonic())
        if self._arena.server:
            with self.step("a restart of the broker"):
                self.call("publish", "before", among=first)
                with self._arena.outage():
                    self.call("publish", "during", among=first)
                self.call("publish", "after", among=first)
                self.call("read", "before", "during", "after")
                sleep(CHURN_S)  # for late suspicions
        victim = self.workers.pop()
        with self.step("a kill") as figures:
            began_at = monotonic()
            victim.process.kill()
            figures["listed"] = self.listed(began_at)
            downs_at = [at for each in self.call("downs") for at in each]
            figures["gone_s"] = max(downs_at) - began_at
            figures["false_downs"] = len(downs_at) - len(self.workers) * self._per_process**2


def main() -> None:
    cli = parser(__doc__)
    cli.add_argument("--nodes", type=int, default=40)
    cli.add_argument("--per-process", type=int, default=1)
    cli.add_argument("--over", nargs="+", choices=("mesh", "nats", "redis"), default=["nats"])
    cli.add_argument("--repeat", type=int, default=1)
    cli.add_argument("--limit-s", type=float, default=900.0, help="for each step")
    cli.add_argument("--faults", action="store_true")
    args = cli.parse_args()
    for over in args.over * args.repeat:
        with Arena("ours" if over == "mesh" else over) as arena, Children() as children:
            fleet = Fleet(arena, children, args.per_process, args.limit_s)
            fleet.workers = fleet.prepare(args.nodes // args.per_process)
            try:
                fleet.form()
                if args.faults:
                    fleet.suffer()
            finally:
                for child in fleet.workers:
                    with suppress(OSError):
                        child.process.kill()


if __name__ == "__main__":
    main()
