"""What do everyday workloads cost, beside NATS and Redis, with the broker's CPU time included?

Setup     Each run has new processes, a new broker on loopback, and a warm-up. All clients use their
          default settings and asyncio's own loop. Every reader decodes every payload. Our nodes use
          Unix sockets. The systems take turns. `workload/cases.py` lists the cases.
Measures  For each operation, not each delivery: `cpu_us` of all threads of all workers and the
          broker, our nodes' `frames`, and voluntary context switches (`sleeps`). Latency is one way
          in a paced case, and otherwise that of the call. A run fails if the count or the sum of
          its numbered messages is wrong.
Excludes  Imports. Except in the cases `*-first`: starting, connecting and subscribing.
Compares  `nats`, `redis`, `redis-pipe` (pipelines of 100: Redis at its best in a flood), the layers
          `ours-pubsub`, `redis-pubsub` and `redis-core` of Django, and for an option `ours-plain`:
          the case `plain`. Where a rival lacks a feature, it does what its users would: see
          `workload/shapes.py`. The promises differ: the `group_send`, `group_add` and write-only
          `emit` of `ours` wait for the other processes, and those of Redis for the broker at most.
Run       python -m benchmarks.workloads --cases 'rpc*' queue --only nats
          python -m benchmarks.workloads --cases rooms --only ours --tree old=../clone
          python -m benchmarks.workloads --cases plain rpc --only nats-ours,redis-ours
Prints    A line of medians for each case and system, and a table to stderr.
"""

from argparse import ArgumentTypeError
from collections.abc import Iterable, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import (
    ROOT,
    Lines,
    print_line,
    print_summary,
)
from benchmarks.harness.progress import steps
from benchmarks.harness.question import Numbers, Question, available, names_of, run_case
from benchmarks.systems.registry import OURS
from benchmarks.workload.cases import CARRIERS, CASES, OUR_PUBSUB, PLAIN, SYSTEMS
from benchmarks.workload.run import measure

COLUMNS: Final = "per_s p50_us p99_us cpu_us rank0_us broker_us frames sleeps calls"
RATIO: Final = "our_cpu_to_this_ratio"


def matching(cases: Iterable[str], pattern: str) -> list[str]:
    if not (names := [name for name in cases if fnmatchcase(name, pattern)]):
        raise ArgumentTypeError(f"no such case: {pattern}")
    return names


def source_tree(text: str) -> tuple[str, Path]:
    name, _, path = text.partition("=")
    if name in SYSTEMS or not path or not Path(path, "crdtpubsub", "__init__.py").is_file():
        raise ArgumentTypeError(f"must be a new name, '=' and the root of a checkout, got {text!r}")
    return name, Path(path).resolve()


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
    cli = Parser(__name__)
    cli.add_argument(
        "--cases", nargs="+", type=partial(matching, CASES), help=f"globs of {', '.join(CASES)}"
    )
    cli.add_argument(
        "--only", type=names_of(SYSTEMS), help=f"of {','.join(SYSTEMS)}; ours always runs"
    )
    cli.add_argument(
        "--tree",
        type=source_tree,
        action="append",
        default=[],
        metavar="NAME=PATH",
        help="another checkout, to run in turn with this one",
    )
    cli.add_argument("--repeat", type=int, default=3)
    cli.add_argument("--scale", type=float, default=1.0, help="multiplies the number of operations")
    cli.add_argument("--calls", action="store_true", help="count Python calls; distorts all times")
    args = cli.parse_args()
    others = dict(args.tree)
    trees = dict.fromkeys((OURS, OUR_PUBSUB, PLAIN, *CARRIERS), ROOT) | others
    known = SYSTEMS | {name: replace(SYSTEMS[OURS], name=name) for name in others}
    installed = available(args.only or SYSTEMS, SYSTEMS)
    carriers = [carrier for carrier in CARRIERS if args.only and carrier in installed]
    for carrier, (other, tree) in product(carriers, args.tree):
        carriers.append(name := carrier.replace("-", f"-{other}-"))
        trees[name], known[name] = tree, replace(SYSTEMS[carrier], name=name)

    def run(system: str, name: str) -> Numbers:
        case = CASES["plain" if system == PLAIN else name]
        return measure(case, system, trees.get(system), args.scale, count_calls=args.calls)

    lines = []
    for name in steps(dict.fromkeys(name for names in args.cases or [CASES] for name in names)):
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
