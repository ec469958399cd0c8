"""One process of a case. Rank 0 runs the operations, and measures all processes."""

import asyncio
import gc
import resource
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from time import monotonic
from typing import Any, Final

from benchmarks.harness.board import Board
from benchmarks.harness.processes import Pipe, cpu_seconds
from benchmarks.workload.buses import WAIT_S
from benchmarks.workload.worker import isolate

Operation = Callable[[int], Awaitable[object]]

SETTLE_S: Final = 0.4
WARM_UP: Final = 0.2
"""As a part of the operations."""


@dataclass(frozen=True)
class Case:
    shape: Callable[[Worker], Awaitable[Operation]]
    operations: int
    rivals: Sequence[str]
    _: KW_ONLY
    processes: int = 2
    copies: int = 1
    """Deliveries of each operation."""
    tasks: int = 0
    """The callers that each await their operation; 0: a flood."""
    window: int = 1000
    """How many operations may be ahead of their deliveries."""
    pause_s: float = 0.0
    """After each operation."""


@dataclass(frozen=True)
class Setting:
    """What all workers of one run have in common."""

    case: Case
    system: str
    url: str
    tree: Path | None
    """The checkout of this library, or None for a rival."""
    directory: Path


class Worker:
    def __init__(self, setting: Setting, rank: int) -> None:
        self.case = setting.case
        self.system = setting.system
        self.url = setting.url
        self.tree = setting.tree
        self.directory = setting.directory
        self.rank = rank
        self.is_ours = setting.tree is not None
        self.bus: Any = None
        self.node: Any = None
        self.left_open = AsyncExitStack()  # until the process is killed
        self._board = Board(setting.directory, setting.case.processes, rank)
        self.count = self._board.counter()

    async def set_up(self) -> None:
        self._operation = await self.case.shape(self)
        await self._flush()
        if self.node is not None:
            await self.node.synced()
        gc.collect()

    async def measure(self, operations: int, pids: Sequence[int]) -> list[float]:
        """Return the CPU time of an operation in each process, in µs. The first is this one."""
        await asyncio.sleep(SETTLE_S)
        first = max(int(WARM_UP * operations), 1)
        await self._run(range(first))
        before_s = _cpu_seconds(pids)
        await self._run(range(first, first + operations))
        after_s = _cpu_seconds(pids)
        return [1e6 * (b - a) / operations for a, b in zip(before_s, after_s, strict=True)]

    async def _run(self, numbers: range) -> None:
        shared = iter(numbers)
        await asyncio.gather(*[self._call(shared) for _ in range(self.case.tasks or 1)])
        await self._wait_for_deliveries(numbers.stop)

    async def _call(self, numbers: Iterator[int]) -> None:
        case = self.case
        operation = self._operation
        pause_s = case.pause_s
        check_every = max(case.window // 5, 1)
        for n in numbers:
            await operation(n)
            if pause_s:
                await asyncio.sleep(pause_s)
            if n % check_every:
                continue
            if (n - case.window) * case.copies >= self._board.deliveries():
                await self._wait_for_deliveries(n - case.window // 2)
            elif not case.tasks and not pause_s:
                await asyncio.sleep(0)

    async def _wait_for_deliveries(self, operations: int) -> None:
        await self._flush()
        expected = operations * self.case.copies
        deadline = monotonic() + WAIT_S
        pause_s = 0.002
        while (deliveries := self._board.deliveries()) < expected:
            if monotonic() > deadline:
                raise TimeoutError(f"{deliveries} of {expected} deliveries have arrived")
            pause_s = min(1.5 * pause_s, 0.05)
            await asyncio.sleep(pause_s)

    async def _flush(self) -> None:
        if self.bus is not None:
            await self.bus.flush()


def _cpu_seconds(pids: Sequence[int]) -> list[float]:
    """The scripts that this process has run count as its own time."""
    own_s, *others_s = map(cpu_seconds, pids)
    scripts = resource.getrusage(resource.RUSAGE_CHILDREN)
    return [own_s + scripts.ru_utime + scripts.ru_stime, *others_s]


async def work(pipe: Pipe, rank: int, setting: Setting) -> None:
    isolate(setting.directory, setting.tree)
    worker = Worker(setting, rank)
    await worker.set_up()
    pipe.send("ready")
    while (order := await pipe.receive_async()) is not None:
        pipe.send(await worker.measure(*order))
