"""One process of a workload: it sets itself up, runs operations, and reports its counters."""

import asyncio
import gc
import os
import resource
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from time import monotonic, sleep
from typing import Any

from benchmarks.harness.board import Board
from benchmarks.harness.processes import Pipe
from benchmarks.workload.buses import WAIT_S, Bus, Nats, Ours, Redis

Operation = Callable[[int], Any]
"""Takes the number of a message. Its result is awaited, unless the case is blocking."""


@dataclass(frozen=True)
class Case:
    """A workload and its size."""

    shape: Callable[[Worker], Awaitable[Operation]]
    workers: int
    operations: int
    rivals: Sequence[str]
    _: KW_ONLY
    tasks: int = 0
    """Concurrent calls, each of which is timed; 0: one task, and no timing of calls."""
    per_s: int = 0
    """The pace of rank 0, which runs the operations; 0: a flood."""
    needs_jetstream: bool = False
    copies: int = 1
    """Deliveries of each operation."""
    window: int = 0
    """How many operations a flood may be ahead of its readers; 0: no limit."""
    blocking: bool = False
    warm_up: float = 0.25
    """As a part of `operations`; 0: measure only the first call of the sender."""


class Worker:
    def __init__(self, case: Case, system: str, server: str, rank: int, board: Board) -> None:
        self.case, self.system, self.rank, self.board = case, system, rank, board
        self.is_ours = not server or system.endswith("-ours")
        self.url = f"{system.partition('-')[0]}://{server}"
        self.scope: Any = None
        """Our node or scope; by default the shared node."""
        self._bus: Bus | None = None
        self._latencies_s: list[float] = []

    # ---------------------------------------------------------------- called by the shapes

    async def connect(self) -> Bus:
        if self.is_ours:
            self._bus = Ours(await self.start_node())
        elif self.system == "nats":
            self._bus = Nats(await import_module("nats").connect(self.url))
        else:
            self._bus = await Redis(self.url, pipelined=self.system == "redis-pipe").open()
        return self._bus

    async def start_node(self, **options: Any) -> Any:
        self.scope = import_module("crdtpubsub").Node.from_env(**options)
        await self.scope.start()
        return self.scope

    def record(self, event: Any) -> None:
        """Count the delivery of an event."""
        self.board.add(event["n"])
        if self.case.per_s:
            self._latencies_s.append(monotonic() - event["at"])

    # ---------------------------------------------------------------- called by the benchmark

    async def set_up(self) -> None:
        self._operation = await self.case.shape(self)

    async def settle(self, peers: int) -> None:
        """Wait until the other nodes, or the broker, know the subscriptions."""
        if self.is_ours:
            self.scope = self.scope or await import_module("crdtpubsub").Node.shared()
            for wait in (partial(self.scope.met, peers), self.scope.converged):
                if asyncio.iscoroutine(result := await asyncio.to_thread(wait, timeout=WAIT_S)):
                    await result
        elif self._bus is not None:
            for _ in range(2):  # the first PING of nats-py overtakes its buffered commands
                await self._bus.flush()

    async def run(self, numbers: range, began_at: float) -> None:
        case = self.case
        drive = partial(self._drive, iter(numbers), numbers[0], began_at)
        if case.blocking:  # it never suspends, and runs in a thread without an event loop
            await asyncio.to_thread(lambda: list(drive().__await__()))
        else:
            await asyncio.gather(*[drive() for _ in range(case.tasks or 1)])
        if self._bus is not None:
            await self._bus.flush()

    async def _drive(self, numbers: Iterator[int], first: int, began_at: float) -> None:
        case, operation = self.case, self._operation
        pause: Callable[[float], Awaitable[None]] = _block if case.blocking else asyncio.sleep
        for n in numbers:
            if case.per_s:
                due_at = began_at + (n - first) / case.per_s
                await pause(max(0.0, due_at - monotonic()))
            while case.window and n - first - self.board.deliveries() / case.copies >= case.window:
                await pause(0.002)
            called_at = case.tasks and monotonic()
            if case.blocking:
                operation(n)
            else:
                await operation(n)
            if called_at:
                self._latencies_s.append(monotonic() - called_at)

    async def counters(self) -> dict[str, int]:
        sleeps = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
        counters = {"sleeps": sleeps}
        if self.scope is not None:
            counters["frames"] = self.scope.node.stats().counters["transport_frames_out"]
        return counters

    async def pop_latencies(self) -> list[float]:
        latencies_s, self._latencies_s = self._latencies_s, []
        return latencies_s


async def _block(seconds: float) -> None:
    sleep(seconds)  # noqa: ASYNC251


def isolate(directory: Path, tree: Path | None) -> None:
    """Give this process the runtime directory of its run, and the package of a checkout."""
    for name in [name for name in os.environ if name.startswith("CRDTPUBSUB_")]:
        del os.environ[name]
    os.environ["CRDTPUBSUB_RUNTIME_DIR"] = str(directory)
    if tree is not None:
        _import_tree(tree)
    gc.freeze()  # or the first full collection would copy every inherited page


def _import_tree(tree: Path) -> None:
    """Replace the package that the fork server has imported; also for our tree, to be fair."""
    for name in [name for name in sys.modules if name.partition(".")[0] == "crdtpubsub"]:
        del sys.modules[name]
    sys.path.insert(0, str(tree))
    node_module = sys.modules[import_module("crdtpubsub").Node.__module__]
    assert Path(node_module.__file__ or "").is_relative_to(tree), node_module


@dataclass(frozen=True)
class Setting:
    """What all workers of one run have in common."""

    case: Case
    system: str
    server: str
    tree: Path | None
    directory: Path


async def work(pipe: Pipe, rank: int, setting: Setting) -> None:
    """Call the methods of a `Worker` that the benchmark sends, and send their results."""
    isolate(setting.directory, setting.tree)
    board = Board(setting.directory, setting.case.workers, rank)
    worker = Worker(setting.case, setting.system, setting.server, rank, board)
    if worker.is_ours and setting.server:
        os.environ["CRDTPUBSUB_BROKER"] = worker.url
        os.environ["CRDTPUBSUB_CLUSTER"] = "default"
    while (order := await pipe.receive_async()) is not None:
        method, arguments = order
        pipe.send(await method(worker, *arguments))
