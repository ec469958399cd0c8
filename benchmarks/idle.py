"""What does an idle cluster cost?

Setup     `--nodes` processes that know the first as their seed; each holds one membership.
Measures  Over `--seconds`: CPU time for each node, as a share of a core; a server counts with its
          clients. Bytes and frames that a node sent, as our transport counts them. In a network
          namespace (`--all`), also the bytes on the wire, with TCP and IP headers.
Excludes  Start-up and discovery, and `--settle-s` after them.
Run       python -m benchmarks.idle --nodes 3 10 50 --seconds 10
          python -m benchmarks.idle --nodes 1 --dead 300    # unreachable peers are cheap
Prints    cpu_percent, cpu_percent_worst, frames_per_s, frame_bytes_per_s, frame_bytes_per_s_link;
          in a namespace, bytes_per_s and bytes_per_s_link.
"""

from __future__ import annotations

import sys
from statistics import median
from time import monotonic, sleep
from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.namespace import in_namespace, wire_bytes
from benchmarks.harness.processes import cpu_seconds
from benchmarks.harness.question import (
    Numbers,
    Question,
    question_parser,
    run_questions,
)
from tests.support.ports import free_port

SETTLE_S = 12.0
"""Nodes may still gossip about cluster formation for this long."""
SETTLE_DEAD_S = 40.0
"""The redial backoff has reached its maximum by then."""


def idle(
    system: str, nodes: int, seconds: float, settle_s: float = SETTLE_S, dead: int = 0
) -> Numbers:
    """Measure processes that do nothing; the first also dials `dead` unused ports."""
    with Arena(system) as arena:
        unused = [arena.address_of(free_port()) for _ in range(dead)]
        first = arena.start("sleeper", nodes, seeds=unused)
        seeds = [first.receive()]
        sleepers = [first] + [arena.start("sleeper", nodes, seeds=seeds) for _ in range(nodes - 1)]
        for sleeper in (*sleepers[1:], *sleepers):  # the addresses, then "settled"
            sleeper.receive()
        pids = [sleeper.pid for sleeper in sleepers] + arena.servers
        sleep(settle_s)
        counted_at, counters = monotonic(), [sleeper.ask("counters") for sleeper in sleepers]
        at, cpu_s, sent = monotonic(), [cpu_seconds(pid) for pid in pids], wire_bytes()
        sleep(seconds)
        cpu_s = [cpu_seconds(pid) - before for pid, before in zip(pids, cpu_s, strict=True)]
        sent, took_s, counted_s = wire_bytes() - sent, monotonic() - at, monotonic() - counted_at
        pairs = list(zip(counters, [sleeper.ask("counters") for sleeper in sleepers], strict=True))
    links = max(1, nodes - 1)
    numbers = {
        "cpu_percent": sum(cpu_s) / nodes / took_s * 100,
        "cpu_percent_worst": max(cpu_s) / took_s * 100,
    }
    if in_namespace():
        numbers["bytes_per_s"] = sent / took_s / nodes
        numbers["bytes_per_s_link"] = numbers["bytes_per_s"] / links
    if counters[0]:
        for name, key in (("frames_per_s", "frames_out"), ("frame_bytes_per_s", "bytes_out")):
            numbers[name] = median(after[key] - before[key] for before, after in pairs) / counted_s
        numbers["frame_bytes_per_s_link"] = numbers["frame_bytes_per_s"] / links
    return numbers


IDLE: Final = Question(
    "idle",
    idle,
    {f"{nodes} nodes": (nodes, 6.0) for nodes in (3, 10)},
    baselines=(),
    slow=["10 nodes"],
    once=True,
)
QUESTIONS: Final = (IDLE,)


def main() -> int:
    cli = question_parser(__doc__)
    cli.add_argument("--nodes", type=int, nargs="+", default=[5])
    cli.add_argument("--seconds", type=float, default=15.0)
    cli.add_argument("--settle-s", type=float, default=SETTLE_S)
    cli.add_argument("--dead", type=int, default=0, help="unreachable seeds of the first node")
    args = cli.parse_args()
    suffix = f", {args.dead} dead seeds" if args.dead else ""
    arguments = (args.seconds, args.settle_s + (SETTLE_DEAD_S if args.dead else 0), args.dead)
    return run_questions(args, (IDLE, {f"{n} nodes{suffix}": (n, *arguments) for n in args.nodes}))


if __name__ == "__main__":
    sys.exit(main())
