"""The recorded run: the figures of the manual and of the README, by one command.

Setup     The parts run one after the other in their own processes. Keep the machine otherwise idle.
          A part that fails leaves dashes on the pages, until `--only` runs it again.
Measures  See the module of each part.
Run       python -m benchmarks.record
          python -m benchmarks.record --quick --into /tmp/tried    # does all of it run?
          python -m benchmarks.record --only growth,election       # some parts again
          python -m benchmarks.record --pages                      # no run: pages from the files
Prints    Each part and its duration. Writes PART.jsonl and the plots into `--into`. With the
          default, docs/benchmarks, it also updates the text between the markers in
          docs/performance.md, docs/reference/measurements.md and README.md.
"""

import os
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from benchmarks.harness.command import Parser
from benchmarks.harness.output import (
    ROOT,
    facts,
    log,
    warn_if_busy,
)
from benchmarks.harness.question import names_of
from benchmarks.report.drawing import svg
from benchmarks.report.pages import figures_in, filled, rewritten
from benchmarks.report.plots import plots
from benchmarks.suite import BENCHMARKS, run_module

RECORDED: Final = ROOT / "docs" / "benchmarks"
MANUAL_PAGES: Final = (ROOT / "docs/performance.md", ROOT / "docs/reference/measurements.md")
PAGES: Final = (*MANUAL_PAGES, ROOT / "README.md")

PARTS: Final = {
    "everyday": (
        "workloads --cases rooms rooms-paced queue rpc rpc-64 presence-paced"
        " churn --only nats,redis,redis-pipe,nats-ours,redis-ours --repeat 11"
    ),
    "wide": "wide",
    "headlines": "peers --headlines",
    "details": "peers --details --give-up-s 15 --kill-give-up-s 10",
    "convergence_simulated": "convergence --real 0",
    "convergence_real": "convergence --nodes",
    "first_message": "first_message",
    "joins_bulk": "joins_bulk --only ours",
    "join_under_load": "join_under_load",
    "confirmed_under_resets": "confirmed_under_resets --messages 50000",
    "slow_reader": "slow_reader",
    "growth": "growth",
    "sharded": "growth --sharded 100",
    "integrations": (
        "workloads --cases django-stream django-real django-real-tokens django-group django-paced"
        " django-sync django-first socketio socketio-paced socketio-first"
    ),
    "browsers": "browsers --repeat 5",
    "election": "election --samples 10",
    "free_workers": "free_workers",
    "acked_jobs": "acked_jobs",
    "streams": "streams",
    "keys": "micro --keys",
    "detection": "detection --kills 20 --silences 8",
    "cluster_size": "cluster_size",
    "failure_traffic": "failure_traffic --nodes 10 100",
    "connections_4": "connections --nodes 4 --rates 10 100 500 --warm --no-pipes-too",
    "connections_20": "connections --nodes 20 --rates 10 100 500 --warm --no-pipes-too",
    "busy_hosts": "busy_hosts",
    "busy_hosts_4": "busy_hosts --nodes 4 --rates 10 100 500",
    "busy_hosts_20": "busy_hosts --nodes 20 --rates 10 500",
    "distant_hosts": "distant_hosts",
    "fleet_40": "fleet --nodes 40 --over mesh nats redis",
    "fleet_100": "fleet --nodes 100 --over mesh nats redis --script",
    "idle": "idle --nodes 40 1000",
    "idle_slow_timers": "idle --nodes 1000 --slow-timers",
    "abusive_browsers": "abusive_browsers --servers uvicorn",
}
"""The name of a part and of its file -> its module and arguments."""


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("--quick", action="store_true", help="each part at its smallest")
    cli.add_argument("--only", type=names_of(PARTS), help=f"of {', '.join(PARTS)}")
    cli.add_argument("--into", type=Path, default=RECORDED)
    cli.add_argument("--pages", action="store_true", help="no run")
    args = cli.parse_args()
    into: Path = args.into.resolve()
    if args.quick and into == RECORDED:
        cli.error("--quick needs --into: it would overwrite the recorded run")
    parts = [] if args.pages else args.only or PARTS
    if parts:
        warn_if_busy()
    os.environ["BENCH_COMMIT"] = str(facts()["commit"])  # what is written makes the tree dirty
    into.mkdir(parents=True, exist_ok=True)
    failed = [
        part
        for number, part in enumerate(parts, 1)
        if not run_part(part, into, quick=args.quick, place=f"{number}/{len(parts)}")
    ]
    if failed:
        log(f"failed; to run them again: --only {','.join(failed)}")
    if find_spec("matplotlib"):
        for plot in plots(figures_in(into)):
            (into / f"{plot.name}.svg").write_text(svg(plot), "utf-8")
    else:
        log("the plots were not drawn: install matplotlib (the extra `bench`), and run --pages")
    if into == RECORDED:
        for page in PAGES:
            page.write_text(rewritten(page.read_text("utf-8"), filled(page.name, into)), "utf-8")
    else:
        sys.stdout.write("\n".join(filled(page.name, into) for page in MANUAL_PAGES))
    return int(bool(failed))


def run_part(part: str, into: Path, *, quick: bool, place: str) -> bool:
    """Run one part, and replace its file; return whether it passed."""
    module, *arguments = PARTS[part].split()
    if quick:
        # Of an option that is given twice, the last counts.
        smallest = "--quick --repeat 1" if module == "peers" else BENCHMARKS[module].quick
        arguments += smallest.split()
    with (into / f"{part}.jsonl").open("w", encoding="utf-8") as out:
        return run_module(module, *arguments, out=out.fileno(), place=place)


if __name__ == "__main__":
    sys.exit(main())
