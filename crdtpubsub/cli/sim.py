"""`crdtpubsub sim`: simulate random clusters, and check the guarantees at every step."""

import argparse
import json
import sys
from contextlib import ExitStack

from crdtpubsub.cli.options import Subparsers, number, verb_parser, whole
from crdtpubsub.cli.progress import Bar
lazy from crdtpubsub.sim import Summary, run_world
lazy from crdtpubsub.sim.summary import RareWalks


def add_parser(subparsers: Subparsers) -> None:
    parser = verb_parser(
        subparsers,
        "sim",
        summary="simulate random clusters, and check the guarantees",
        description="Run the library's real protocol code on a simulated network and clock, with "
        "crashes, restarts, partitions and lost packets. The exit code is 1 if a guarantee is "
        "broken. The output then ends with a command that repeats the failed simulation.",
        examples="sim --seed 7\nsim --worlds 100\nsim --seed 7 --loss 0.2 --partition --trace",
    )
    parser.add_argument(
        "--nodes",
        type=whole(4, 32),
        metavar="N",
        help="number of nodes at the start, 4 to 32 (default: random)",
    )
    parser.add_argument(
        "--seed", type=whole(0), default=1, metavar="S",
        help="random seed of the first simulation (default: 1)",
    )  # fmt: skip
    parser.add_argument(
        "--loss", type=number(0, 0.5), metavar="P",
        help="fraction of all packets that is lost, 0 to 0.5 (default: random)",
    )  # fmt: skip
    parser.add_argument(
        "--partition",
        action="store_true",
        help="partition the network in every simulation, not only in some",
    )
    parser.add_argument(
        "--work", action="store_true", help="simulate queue groups and requests, too"
    )
    parser.add_argument("--sharded", action="store_true", help="simulate a sharded scope, too")
    parser.add_argument(
        "--until", type=number(0), metavar="T", help="run for at least T simulated seconds"
    )
    parser.add_argument("--trace", action="store_true", help="print every step to stderr")
    parser.add_argument(
        "--worlds", type=whole(1, 10_000_000), default=1, metavar="K",
        help="number of simulations; their random seeds count up from --seed (default: 1)",
    )  # fmt: skip
    parser.add_argument("--json", action="store_true", help="print one JSON object per simulation")
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Run the simulations; return 0 if all passed, or 1 after the first that failed."""
    longest_s = 0.0
    walks = RareWalks()
    steps = 0
    with ExitStack() as showing:
        bar = None
        if args.worlds > 1 and not args.trace:
            bar = showing.enter_context(Bar("worlds", args.worlds, quiet=args.json))
        for world in range(args.worlds):
            summary = run_world(
                args.seed + world,
                nodes=args.nodes,
                loss=args.loss,
                until=args.until,
                partition=args.partition,
                work=args.work,
                sharded=args.sharded,
                trace=args.trace,
            )
            if args.trace:
                print("\n".join(summary.trace), file=sys.stderr)
            if not summary.converged:
                showing.close()  # erases the bar before the failure is printed
            if args.json:
                print(json.dumps(summary.as_dict(), sort_keys=True), flush=True)
            elif args.worlds == 1 or not summary.converged:
                _show(summary)
            if not summary.converged:
                return 1
            longest_s = max(longest_s, summary.converged_after_s)
            steps += summary.steps
            walks.add(summary)
            if bar is not None:
                bar.at(world + 1)
    if args.worlds > 1 and not args.json:
        print(
            f"{args.worlds} simulations passed, from seed {args.seed} on: {steps} steps, "
            f"converged at most {longest_s:.1f} simulated seconds after the last fault"
        )
        print(f"rare code paths, and how many simulations reached them: {walks}")
    return 0


def _show(summary: Summary) -> None:
    faults = ", ".join(f"{kind} x{count}" for kind, count in sorted(summary.faults.items()))
    print(
        f"seed {summary.seed}: {summary.nodes} nodes, {summary.ops} operations, ends in a "
        f"{summary.topology or 'failure'}"
    )
    print(f"faults: {faults or 'none'}")
    print(f"{summary.steps} steps in {summary.lasted_s:.1f} simulated seconds")
    if summary.converged:
        print(f"passed; converged {summary.converged_after_s:.1f} s after the last fault")
    else:
        print(f"FAILED: {summary.failure}")  # its last line replays it
    print(f"digest {summary.digest}")
