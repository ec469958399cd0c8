"""The recorded run: every figure of docs/performance.md and of the README, by one command.

Sketch    35 minutes for the alternatives, 4 for crdtpubsub alone, 3 for growth, 2 for the release's
          ratios.
Setup     The parts run one after the other in their own processes. Keep the machine otherwise idle.
Measures  See `benchmarks.peers`, `.growth`, `.regress` and the benchmarks in `OURS`.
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
from time import monotonic
from typing import Final

from benchmarks.common import facts, machine_busy, parser
from benchmarks.pages import block, headlines, rewritten
from benchmarks.regress import VERSION

ROOT: Final = Path(__file__).resolve().parent.parent
RECORDED: Final = ROOT / "docs" / "benchmarks"
README: Final = ROOT / "README.md"
PERFORMANCE: Final = ROOT / "docs" / "performance.md"

OURS: Final = (
    ("first_message",),
    ("micro",),
    ("join_under_load",),
    ("detection", "--kills", "30", "--silences", "20"),
    ("joins_bulk",),
    ("slow_reader",),
    ("confirmed_under_resets", "--messages", "50000"),
    ("idle", "--nodes", "3", "--seconds", "10"),
    ("idle", "--nodes", "10", "--seconds", "10"),
    ("idle", "--nodes", "50", "--seconds", "10"),
)
OURS_QUICK: Final = (
    ("join_under_load", "--memberships", "20000"),
    ("detection", "--kills", "2", "--silences", "0"),
    ("joins_bulk", "--joins", "2000"),
    ("slow_reader", "--messages", "200"),
    ("confirmed_under_resets", "--messages", "2000"),
    ("idle", "--nodes", "3", "--seconds", "2"),
)
PARTS: Final = ("peers", "ours", "growth", "regress")
LIMIT_S: Final = 3600


def main() -> int:
    cli = parser(__doc__)
    cli.add_argument("--quick", action="store_true", help="smaller, and each once")
    cli.add_argument("--only", help=f"of {','.join(PARTS)}")
    cli.add_argument("--into", type=Path, default=RECORDED)
    cli.add_argument("--pages", "--readme", action="store_true", help="no run")
    args = cli.parse_args()
    into: Path = args.into
    parts = () if args.pages else tuple(args.only.split(",") if args.only else PARTS)
    if unknown := set(parts) - set(PARTS):
        cli.error(f"no such part: {', '.join(sorted(unknown))}")
    if parts and machine_busy():
        _say("this machine has other work: what is recorded is partly its")
    os.environ["BENCH_COMMIT"] = str(facts()["commit"])  # what is written makes the tree dirty
    into.mkdir(parents=True, exist_ok=True)
    failed = [part for part in parts if not _timed(part, into, quick=args.quick)]
    if failed:
        _say(f"failed: {', '.join(failed)}")
    if into.resolve() == RECORDED:
        for page, figures in ((PERFORMANCE, block(into)), (README, headlines(into))):
            page.write_text(rewritten(page.read_text("utf-8"), figures), "utf-8")
            _say(f"{page.name} has the figures")
    else:
        sys.stdout.write(block(into))
    return int(bool(failed))


def _timed(part: str, into: Path, *, quick: bool) -> bool:
    start = monotonic()
    well = RUNS[part](into, quick)
    _say(f"{part}: {monotonic() - start:.0f} s{'' if well else ', and it FAILED'}")
    return well


def _peers(into: Path, quick: bool) -> bool:
    more = ["--quick", "--repeat", "1"] if quick else []
    more += ["--give-up-s", "5" if quick else "20", "--kill-give-up-s", "5" if quick else "20"]
    ran = _ran("peers", "--out", str(into / "peers"), *more, out=subprocess.DEVNULL)
    (into / "peers.md").unlink(missing_ok=True)  # docs/performance.md has its table
    return ran


def _ours(into: Path, quick: bool) -> bool:
    with (into / "ours.jsonl").open("w", encoding="utf-8") as out:
        ran = [_ran(*command, out=out.fileno()) for command in (OURS_QUICK if quick else OURS)]
    return all(ran)


def _growth(into: Path, quick: bool) -> bool:
    more = ("--quick",) if quick else ()
    ran = _ran("growth", "--report", str(into / "growth"), *more, out=subprocess.DEVNULL)
    (into / "growth.md").unlink(missing_ok=True)  # docs/performance.md has its tables
    return ran


def _regress(into: Path, quick: bool) -> bool:
    more = ("--repeat", "1") if quick else ()
    return _ran("regress", "--out", str(into / "releases" / f"{VERSION}.json"), *more, out=2)


RUNS: Final[dict[str, Callable[[Path, bool], bool]]] = {
    "peers": _peers,
    "ours": _ours,
    "growth": _growth,
    "regress": _regress,
}


def _ran(name: str, *arguments: str, out: int) -> bool:
    command = [sys.executable, "-m", f"benchmarks.{name}", *arguments]
    _say(" ".join(command[2:]))
    try:
        run = subprocess.run(command, stdout=out, timeout=LIMIT_S, check=False, cwd=ROOT)
    except subprocess.TimeoutExpired:
        return False
    return run.returncode == 0


def _say(what: str) -> None:
    sys.stderr.write(f"record: {what}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    sys.exit(main())
