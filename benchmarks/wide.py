"""What do 63 kinds of ordinary work cost, as a multiple of the CPU time of NATS or Redis?

Setup     Each run has new processes, a new broker on loopback, and a warm-up. All clients use their
          default settings. The systems take turns. `wide_cases/cases.py` lists the cases.
Measures  CPU time of all processes and the broker for one operation, as the median of the repeats.
          A run fails if a delivery is missing.
Excludes  Imports, starting and connecting, except in the case `script`.
Compares  The better of `nats` and `redis`, among those that can do the work. `bare` is pyzmq with
          msgpack, the floor. `redis-acked` is a consumer group of Redis Streams.
Run       python -m benchmarks.wide
          python -m benchmarks.wide --cases 'pattern*' dataclass --only ours --tree old=../clone
Prints    cpu_us, and its parts rank0_us, others_us and broker_us. cpu_ratio divides it by that of
          the better rival. The last lines have the geometric mean of these ratios.
"""

from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import geometric_mean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness.arena import Arena
from benchmarks.harness.cases import parse_options
from benchmarks.harness.command import run_command
from benchmarks.harness.output import ROOT, Lines, emit, print_line
from benchmarks.harness.processes import Children, preload
from benchmarks.harness.progress import steps
from benchmarks.harness.question import Numbers, Question, available, run_case
from benchmarks.systems.registry import OURS
from benchmarks.wide_cases.cases import CASES, FLOOR, RIVALS, SYSTEMS
from benchmarks.wide_cases.worker import Case, Setting, work


def measure(case: Case, system: str, tree: Path | None, scale: float) -> Numbers:
    broker = OURS if tree or system == FLOOR else system.partition("-")[0]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        arena = stack.enter_context(Arena(broker))
        children = stack.enter_context(Children())
        setting = Setting(case, system, f"{broker}://{arena.server}", tree, directory)
        workers = [children.start(work, rank, setting) for rank in range(case.processes)]
        for worker in workers:
            stack.callback(worker.process.kill)  # closing thousands of clients takes long
        for worker in workers:
            worker.receive()
        pids = [*(worker.pid for worker in workers), *arena.servers]
        cpu_us = workers[0].ask((max(int(scale * case.operations), 2), pids))
    return {
        "cpu_us": sum(cpu_us),
        "rank0_us": cpu_us[0],
        "others_us": sum(cpu_us[1 : case.processes]),
        "broker_us": sum(cpu_us[case.processes :]),
    }


def add_ratios(lines: list[dict[str, Any]]) -> dict[str, float]:
    """Add `cpu_ratio` to the lines of one case, and return it by system."""
    numbers = {line["system"]: line["numbers"] for line in lines if "numbers" in line}
    rivals_us = [numbers[name]["cpu_us"] for name in RIVALS if name in numbers]
    if not rivals_us:
        return {}
    for figures in numbers.values():
        figures["cpu_ratio"] = round(figures["cpu_us"] / min(rivals_us), 3)
    return {name: figures["cpu_ratio"] for name, figures in numbers.items()}


def for_table(lines: Lines) -> Lines:
    return [{key: value for key, value in line.items() if key != "ratios"} for line in lines]


def main() -> int:
    args = parse_options(__name__, CASES, SYSTEMS)
    preload("benchmarks.wide_cases.cases", "nats", "redis.asyncio")
    trees = {OURS: ROOT, **dict(args.tree)}
    known = SYSTEMS | {name: replace(SYSTEMS[OURS], name=name) for name in trees}
    installed = available(args.only or SYSTEMS, SYSTEMS)

    def run(system: str, case: Case) -> Numbers:
        return measure(case, system, trees.get(system), args.scale)

    has_failed = False
    ratios = []
    for name in steps(args.cases):
        systems = [*trees, *(rival for rival in CASES[name].rivals if rival in installed)]
        question = Question("wide", run, {}, systems[1:])
        lines = run_case(question, name, [CASES[name]], systems, args.repeat, known)
        ratios.append(add_ratios(lines))
        for line in lines:
            has_failed |= line.get("failed", False)
            print_line(line)
    for tree in trees:
        if compared := [by_system[tree] for by_system in ratios if tree in by_system]:
            mean = round(geometric_mean(compared), 3)
            emit("wide", "geometric mean", system=tree, cpu_ratio=mean, cases=len(compared))
    return int(has_failed)


if __name__ == "__main__":
    run_command(main)
