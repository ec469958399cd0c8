"""The recorded run: every figure of docs/performance.md and of the README, by one command.

Sketch    35 minutes for the alternatives, 10 for crdtpubsub alone, 3 for growth, 2 for the
          release's ratios.
Setup     The parts run one after the other in their own processes. Keep the machine otherwise idle.
Measures  See `benchmarks.peers`, `.growth`, `.regress` and the standard benchmarks in `suite.py`.
Excludes  Nothing.
Compares  See each part.
Run       python -m benchmarks.record
          python -m benchmarks.record --quick --into /tmp/tried    # minutes: does all of it run?
          python -m benchmarks.record --only growth                # one part again
          python -m benchmarks.record --pages                      # no run: pages from the files
Prints    Each part and its duration. Writes peers, ours and growth (.jsonl, .svg) and
          releases/VERSION.json into `--into`. With the default, docs/benchmarks, it also updates
          the figures between the markers in docs/performance.md and README.md.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks.harness.output import ROOT, facts, log, parser, warn_if_busy
from benchmarks.harness.question import names_of
from benchmarks.regress import VERSION
from benchmarks.report.pages import block, headlines, rewritten
from benchmarks.suite import STANDARD, run_benchmarks, run_module

RECORDED: Final = ROOT / "docs" / "benchmarks"
README: Final = ROOT / "README.md"
PERFORMANCE: Final = ROOT / "docs" / "performance.md"


def main() -> int:
    cli = parser(__doc__)
    cli.add_argument("--quick", action="store_true", help="smaller, and each once")
    cli.add_argument("--only", type=names_of(RUNS), help=f"of {','.join(RUNS)}")
    cli.add_argument("--into", type=Path, default=RECORDED)
    cli.add_argument("--pages", "--readme", action="store_true", help="no run")
    args = cli.parse_args()
    into: Path = args.into.resolve()
    parts = [] if args.pages else args.only or [*RUNS]
    if parts:
        warn_if_busy()
    os.environ["BENCH_COMMIT"] = str(facts()["commit"])  # what is written makes the tree dirty
    into.mkdir(parents=True, exist_ok=True)
    failed = [part for part in parts if not RUNS[part](into, args.quick)]
    if failed:
        log(f"failed: {', '.join(failed)}")
    if into == RECORDED:
        for page, figures in ((PERFORMANCE, block(into)), (README, headlines(into))):
            page.write_text(rewritten(page.read_text("utf-8"), figures), "utf-8")
            log(f"{page.name} has the figures")
    else:
        sys.stdout.write(block(into))
    return int(bool(failed))


def _peers(into: Path, quick: bool) -> bool:
    more = ["--quick", "--repeat", "1"] if quick else []
    more += ["--give-up-s", "5" if quick else "20", "--kill-give-up-s", "5" if quick else "20"]
    ran = run_module("peers", "--out", str(into / "peers"), *more, out=subprocess.DEVNULL)
    (into / "peers.md").unlink(missing_ok=True)  # docs/performance.md has its table
    return ran


def _ours(into: Path, quick: bool) -> bool:
    return run_benchmarks(STANDARD, into / "ours.jsonl", quick=quick)


def _growth(into: Path, quick: bool) -> bool:
    more = ("--quick",) if quick else ()
    ran = run_module("growth", "--report", str(into / "growth"), *more, out=subprocess.DEVNULL)
    (into / "growth.md").unlink(missing_ok=True)  # docs/performance.md has its tables
    return ran


def _regress(into: Path, quick: bool) -> bool:
    more = ("--repeat", "1") if quick else ()
    return run_module("regress", "--out", str(into / "releases" / f"{VERSION}.json"), *more, out=2)


RUNS: Final[dict[str, Callable[[Path, bool], bool]]] = {
    "peers": _peers,
    "ours": _ours,
    "growth": _growth,
    "regress": _regress,
}


if __name__ == "__main__":
    sys.exit(main())
