"""How long until the members of a killed or stopped node disappear from every view?

Setup     A new cluster on loopback for each sample. One process owns 1,000 members, and is killed
          or stopped. Four clusters are stopped at once, since detection takes seconds but no CPU.
Measures  From just before `os.kill` until the slowest survivor sees none of the owner's members.
          Also how often any other node was marked down, which must be 0.
Excludes  Starting.
Compares  Only with `--only` or `--all`. Bare pyzmq drops the members when a connection resets.
Run       python -m benchmarks.detection --kills 50 --silences 20
Prints    ms (the median), p90_ms, p99_ms, max_ms, false_downs, left (members never removed).
"""

import os
import signal
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import random
from time import monotonic, sleep
from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.progress import steps
from benchmarks.harness.question import (
    LIMITS,
    Cases,
    Numbers,
    Question,
    question_parser,
    run_questions,
)
from benchmarks.harness.stats import percentile

MEMBERS = 1000
SETTLED_S = 3.0
PARALLEL_STOPS = 4


def kill(system: str, nodes: int, times: int) -> Numbers:
    """Measure detection after SIGKILL, which resets the connections."""
    samples = []
    for _ in steps(range(times), "sample"):
        samples.append(_sample(system, nodes, signal.SIGKILL, LIMITS.kill_s))
        if samples[-1]["seconds"] > LIMITS.kill_s / 4:
            break  # too slow to repeat
    return _summary(samples)


def stop(system: str, nodes: int, times: int) -> Numbers:
    """Measure detection after SIGSTOP: connections stay open, but the owner is silent."""
    sample = partial(_sample, system, nodes, signal.SIGSTOP, LIMITS.stop_s)
    with ThreadPoolExecutor(PARALLEL_STOPS) as pool:
        numbers = _summary(list(pool.map(lambda _: sample(), range(times))))
    return {"seconds": numbers["ms"] and numbers["ms"] / 1e3, **numbers}


def _sample(system: str, nodes: int, signal_number: int, limit_s: float) -> dict[str, float]:
    with Arena(system) as arena:
        survivors = []
        seeds: list[str] = []
        for _ in range(nodes - 1):
            survivors.append(arena.start("survivor", "room", MEMBERS, nodes - 1, seeds=seeds[:]))
            seeds.append(survivors[-1].receive())
        owner = arena.start("holder", [("room", f"c-{n}") for n in range(MEMBERS)], seeds=seeds)
        for process in (owner, owner, *survivors):
            process.receive()
        if signal_number == signal.SIGSTOP:
            # Round trips are known then, and silences begin at any phase of the probing.
            sleep(SETTLED_S + random())
        for survivor in survivors:
            survivor.ask(limit_s)
        start = monotonic()
        os.kill(owner.pid, signal_number)
        try:
            reports = [survivor.receive(limit_s + 30.0) for survivor in survivors]
        finally:
            if signal_number == signal.SIGSTOP:
                os.kill(owner.pid, signal.SIGCONT)
    return {
        "seconds": max(report["at"] for report in reports) - start,
        "left": max(report["left"] for report in reports),
        "false_downs": sum(max(0, report.get("peers_down", 0) - 1) for report in reports),
    }


def _summary(samples: Sequence[dict[str, float]]) -> Numbers:
    left = max(sample["left"] for sample in samples)
    took_ms = [sample["seconds"] * 1e3 for sample in samples]
    percents = {"ms": 50, "p90_ms": 90, "p99_ms": 99, "max_ms": 100}
    return {
        **{key: None if left else percentile(took_ms, p) for key, p in percents.items()},
        "samples": len(samples),
        "left": left,
        "false_downs": sum(sample["false_downs"] for sample in samples),
    }


def cases(sizes: Sequence[int], times: int) -> Cases:
    owner = f"owner of {MEMBERS:,}"
    return {owner if n == 2 else f"{owner}, {n} nodes": (n, times) for n in sizes if times}


KILL: Final = Question("kill", kill, cases([2], 3), baselines=())
STOP: Final = Question("stop", stop, cases([2], 1), baselines=())
QUESTIONS: Final = (KILL, STOP)


def main() -> int:
    cli = question_parser(__name__, repeat=1)
    cli.add_argument("--kills", type=int, default=50)
    cli.add_argument("--silences", type=int, default=20)
    args = cli.parse_args()
    return run_questions(args, (KILL, cases([5], args.kills)), (STOP, cases([5, 2], args.silences)))


if __name__ == "__main__":
    run_command(main)
