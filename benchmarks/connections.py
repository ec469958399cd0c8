"""What does each process pay for the connections of a whole site, and does a rush lose messages?

Setup     Processes on one host with the default settings. Each opens new rooms at its share of the
          rate, at random times, whether or not it keeps up. Once subscribed, it asks a random other
          process over UDP to publish one message there, and leaves a second after that has arrived.
Measures  CPU time of all processes and the broker for one room, idling included. The wait from a
          room's planned start until it is subscribed. Rooms that missed their message, and peers
          that were declared down. The wait for a few single rooms, three seconds after the last.
Excludes  Starting the processes.
Compares  With nats-py, which flushes after subscribing. `--tree` adds another checkout of this
          library. `--no-pipes-too` adds this one with `pipe_peers_max=0`, where `subscribe` waits
          as it does among several hosts.
Run       python -m benchmarks.connections --nodes 8 --rates 20 500 --repeat 3 --tree old=../clone
          python -m benchmarks.connections --nodes 32 --rates 2000 --rooms 3000 --only ours
Prints    A JSON line for each run. The systems take turns.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from time import sleep
from typing import Any, Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.cases import add_tree_option
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import ROOT, emit
from benchmarks.harness.processes import cpu_seconds
from benchmarks.harness.progress import steps

PROGRAM: Final = Path(__file__).parent / "workload" / "site_process.py"
SETTLE_S: Final = 3.0
NO_PIPES: Final = "ours-no-pipes"


class Processes:
    def __init__(
        self, stack: ExitStack, options: dict[str, Any], variables: dict[str, str]
    ) -> None:
        self._children = [
            subprocess.Popen(
                [sys.executable, "-P", PROGRAM, json.dumps({**options, "index": index})],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=os.environ | variables,
            )
            for index in range(options["nodes"])
        ]
        for child in self._children:
            stack.enter_context(child)
            stack.callback(child.kill)
        self._send(self._answers())

    def _send(self, order: object) -> None:
        for child in self._children:
            print(json.dumps(order), file=child.stdin, flush=True)

    def _answers(self) -> list[Any]:
        return [json.loads(child.stdout.readline()) for child in self._children if child.stdout]

    def ask(self, *order: object) -> tuple[float, list[float], int, int]:
        """Return the totals so far of CPU time, misses and downs, and the new waits."""
        self._send(order)
        cpu_s, waits_s, missed, downs = zip(*self._answers(), strict=True)
        return sum(cpu_s), sorted([x for each in waits_s for x in each]), sum(missed), sum(downs)


def measure(args: argparse.Namespace, system: str, tree: Path, rate: int) -> dict[str, object]:
    broker = "nats" if system == "rival" else "ours" if args.over == "mesh" else args.over
    with Arena(broker) as arena, ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        variables = {"CRDTPUBSUB_RUNTIME_DIR": directory, "PYTHONPATH": str(tree)}
        if arena.server:
            variables["CRDTPUBSUB_BROKER"] = f"{broker}://{arena.server}"
            variables["CRDTPUBSUB_CLUSTER"] = "default"
        options = {"nodes": args.nodes, "limit_s": args.limit_s, "no_pipes": system == NO_PIPES}
        processes = Processes(
            stack, {**options, "system": system, "server": arena.server}, variables
        )
        if args.warm:
            processes.ask("warm", 1, 1.0)
        sleep(SETTLE_S)
        seconds = args.rooms / rate if args.rooms else args.seconds
        before_s = processes.ask()[0] + sum(map(cpu_seconds, arena.servers))
        _, waits_s, _, _ = processes.ask("rush", round(rate * seconds / args.nodes), seconds)
        cpu_s = processes.ask()[0] + sum(map(cpu_seconds, arena.servers)) - before_s
        sleep(SETTLE_S)
        _, later_s, missed, downs = processes.ask("later", 1, args.nodes / 8)
    return {
        "rooms": len(waits_s),
        "missed": missed,
        "false_downs": downs,
        "cpu_ms": round(1000 * cpu_s / len(waits_s), 2),
        "p50_ms": round(1000 * median(waits_s), 1),
        "p99_ms": round(1000 * waits_s[len(waits_s) * 99 // 100], 1),
        "afterwards_p50_ms": round(1000 * median(later_s), 1),
    }


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, default=8)
    cli.add_argument("--rates", type=int, nargs="+", default=[20, 500], help="rooms a second")
    cli.add_argument("--seconds", type=float, default=6.0)
    cli.add_argument("--rooms", type=int, help="for each rate, instead of --seconds")
    cli.add_argument("--over", choices=("mesh", "nats", "redis"), default="mesh")
    cli.add_argument("--warm", action="store_true", help="open one room in each process first")
    cli.add_argument("--no-pipes-too", action="store_true", help=f"also run {NO_PIPES}")
    cli.add_argument("--only", choices=("ours",))
    add_tree_option(cli)
    cli.add_argument("--repeat", type=int, default=1)
    cli.add_argument("--limit-s", type=float, default=30.0, help="for each message")
    args = cli.parse_args()
    trees = {"ours": ROOT, **dict(args.tree), **({} if args.only else {"rival": ROOT})}
    if args.no_pipes_too:
        trees[NO_PIPES] = ROOT
    failed = False
    for rate in steps(args.rates * args.repeat, "{} rooms a second"):
        for system in steps(trees):
            figures = measure(args, system, trees[system], rate)
            case = f"{args.nodes} processes, {rate} rooms a second"
            emit("connections", case, system=system, **figures)
            failed |= system in ("ours", NO_PIPES) and bool(
                figures["missed"] or figures["false_downs"]
            )
    return int(failed)


if __name__ == "__main__":
    run_command(main)
