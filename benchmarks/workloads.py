"""What do everyday workloads cost, beside NATS and Redis, with the broker's CPU time included?

Setup     Each run has new processes, a new broker on loopback, and a warm-up. All clients use their
          default settings and asyncio's own loop. Every reader decodes every payload. Our nodes use
          Unix sockets. The systems take turns. `workload/cases.py` lists the cases.
Measures  For each operation, not each delivery: `cpu_us` of all threads of all workers and the
          broker, our nodes' `frames`, and voluntary context switches (`sleeps`). Latency is one way
          in a paced case, and otherwise that of the call. A run fails if the count or the sum of
          its numbered messages is wrong.
Excludes  Imports. Except in the cases `*-first`: starting, connecting and subscribing.
Compares  `nats`, `redis`, `redis-pipe` (pipelines of 100: Redis at its best in a flood), and the
          layers `ours-pubsub`, `redis-pubsub` and `redis-core` of Django. Where a rival lacks a
          feature, it does what its users would: see `workload/buses.py`. The promises differ: the
          `group_send`, `group_add` and write-only `emit` of `ours` wait for the other processes,
          and those of Redis for the broker at most.
Run       python -m benchmarks.workloads --cases 'rpc*' queue --only nats
          python -m benchmarks.workloads --cases rooms --only ours --tree old=../clone
          python -m benchmarks.workloads --cases rooms rpc --only nats-ours,redis-ours
Prints    A line of medians for each case and system, and a table to stderr.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import product
from typing import Final

from benchmarks.harness.cases import parse_options
from benchmarks.harness.command import run_command
from benchmarks.harness.output import (
    ROOT,
    Lines,
    print_line,
    print_summary,
)
from benchmarks.harness.progress import steps
from benchmarks.harness.question import Numbers, Question, available, run_case
from benchmarks.systems.registry import OURS
from benchmarks.workload.cases import CARRIERS, CASES, OUR_PUBSUB, SYSTEMS
from benchmarks.workload.run import measure

COLUMNS: Final = "per_s p50_us p99_us cpu_us rank0_us broker_us frames sleeps"
RATIO: Final = "our_cpu_to_this_ratio"


def for_table(lines: Lines) -> Lines:
    """Keep the `COLUMNS`, and add our CPU time as a multiple of each other system's."""
    rows = []
    ratios: Mapping[str, Numbers] = {}
    for line in lines:
        ratios = line.get("ratios", ratios)  # our line is the first of its case
        measured = line.get("numbers", {})
        numbers = {key: measured[key] for key in COLUMNS.split() if key in measured}
        if ratio := ratios.get(line["system"], {}).get("cpu_us"):
            numbers[RATIO] = ratio
        rows.append({**line, "numbers": numbers})
    return rows


def table(lines: Lines) -> str:
    """Return the summary that accompanies piped output."""
    keys = COLUMNS.split()
    rows = [f"{'case':20}{'system':16}" + "".join(f"{key:>10}" for key in (*keys, "ours/this"))]
    for line in for_table(lines):
        values = map(line["numbers"].get, [*keys, RATIO])
        cells = "".join(f"{x:10.{2 if x < 20 else 0}f}" if x else " " * 10 for x in values)
        rows.append(f"{line['case']:20}{line['system']:16}{line.get('reason', cells)}".rstrip())
    return "\n".join(rows)


def main() -> int:
    args = parse_options(__name__, CASES, SYSTEMS)
    others = dict(args.tree)
    trees = dict.fromkeys((OURS, OUR_PUBSUB, *CARRIERS), ROOT) | others
    known = SYSTEMS | {name: replace(SYSTEMS[OURS], name=name) for name in others}
    installed = available(args.only or SYSTEMS, SYSTEMS)
    carriers = [carrier for carrier in CARRIERS if args.only and carrier in installed]
    for carrier, (other, tree) in product(carriers, args.tree):
        carriers.append(name := carrier.replace("-", f"-{other}-"))
        trees[name], known[name] = tree, replace(SYSTEMS[carrier], name=name)

    def run(system: str, name: str) -> Numbers:
        return measure(CASES[name], system, trees.get(system), args.scale)

    lines = []
    for name in steps(args.cases):
        rivals = [*others, *(rival for rival in CASES[name].rivals if rival in installed)]
        rivals += carriers
        question = Question("workloads", run, {}, rivals)
        for line in run_case(question, name, [name], [OURS, *rivals], args.repeat, known):
            if line["system"] in others:  # `facts` has the commit of the benchmark
                line["tree"] = str(others[line["system"]])
            print_line(line)
            lines.append(line)
    print_summary(table(lines))
    return int(any(line.get("failed") for line in lines))


if __name__ == "__main__":
    run_command(main)
