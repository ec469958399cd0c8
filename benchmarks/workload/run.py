"""One run of one case on one system."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic, sleep
from typing import Any, Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.board import Board
from benchmarks.harness.processes import Child, Children, cpu_seconds
from benchmarks.harness.question import Numbers
from benchmarks.harness.stats import spread_us
from benchmarks.systems.registry import OURS
from benchmarks.workload.worker import Case, Setting, Worker, work

QUIET_S: Final = 10.0
"""After this long without a delivery, the remaining messages count as lost."""
TAIL_S: Final = 0.02
"""Measured after the last delivery, to include duplicates and deferred work."""


def measure(case: Case, system: str, tree: Path | None, scale: float) -> Numbers:
    """Return the figures of a run. `tree` is a checkout of this library, or None for a rival."""
    warm_up, numbers = _message_numbers(case, system, scale)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        is_mesh = tree and not system.endswith("-ours")
        options = ["--jetstream"] if system == "nats" and case.needs_jetstream else []
        arena = stack.enter_context(Arena(OURS if is_mesh else system.partition("-")[0], *options))
        children, board = stack.enter_context(Children()), Board(directory, case.workers)
        setting = Setting(case, system, arena.server, tree, directory)
        workers = [children.start(work, rank, setting) for rank in range(case.workers)]
        for worker in workers:
            stack.callback(worker.process.kill)  # closing thousands of subscriptions takes long
        _call(workers, Worker.set_up)
        connected = workers if warm_up else workers[1:]
        _call(connected, Worker.settle, len(connected) - 1)
        if warm_up:
            _deliver(case, workers, board, warm_up)
            _call(workers, Worker.pop_latencies)

        pids = [*(worker.pid for worker in workers), *arena.servers]
        before = _call(workers, Worker.counters)
        cpu_before_s = {pid: cpu_seconds(pid) for pid in pids}
        took_s = _deliver(case, workers, board, numbers)
        cpu_us = [(cpu_seconds(pid) - cpu_before_s[pid]) * 1e6 / len(numbers) for pid in pids]
        after = _call(workers, Worker.counters)
        latencies_s = [x for part in _call(workers, Worker.pop_latencies) for x in part]
    return {
        "operations": len(numbers),
        "per_s": len(numbers) / took_s,
        "deliveries_per_s": len(numbers) * case.copies / took_s,
        "cpu_us": sum(cpu_us),
        "rank0_us": cpu_us[0],
        "broker_us": sum(cpu_us[case.workers :]),
        **{
            key: (sum(x[key] for x in after) - sum(x[key] for x in before)) / len(numbers)
            for key in before[0]
        },
        **(spread_us(latencies_s) if latencies_s else {}),
    }


def _message_numbers(case: Case, system: str, scale: float) -> tuple[range, range]:
    """Return the numbers of the warm-up, and those that are measured."""
    if not case.warm_up:
        return range(0), range(1, 2)
    if system == "redis" and case.operations > 5000:
        scale /= 4  # a round trip for each: a steady cost, and a long wait
    operations = max(int(case.operations * scale), case.tasks, 8)
    first = max(int(operations * case.warm_up), case.tasks)
    return range(first), range(first, first + operations)


def _call(workers: Sequence[Child], method: Callable[..., object], *arguments: object) -> list[Any]:
    for worker in workers:
        worker.send((method, arguments))
    return [worker.receive() for worker in workers]


def _deliver(case: Case, workers: Sequence[Child], board: Board, numbers: range) -> float:
    """Run and check these operations; return the seconds until the last delivery."""
    board.clear()
    began_at = monotonic()
    _call(workers[:1], Worker.run, numbers, began_at)
    sent_at, expected = monotonic(), len(numbers) * case.copies
    while board.deliveries() < expected and monotonic() < max(sent_at, board.last_at()) + QUIET_S:
        sleep(0.005)
    sleep(TAIL_S)
    board.check(numbers, case.copies)
    return board.last_at() - began_at
