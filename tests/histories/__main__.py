"""Run real processes under seeded faults, and judge their histories by docs/guarantees.md.

Exit 0: every rule holds in every run. 1: one does not, and the history of that run is kept.
"""

import argparse
import shutil
import sys
import tempfile
import traceback
from itertools import product
from pathlib import Path

from tests.chaos import netns
from tests.histories import records
from tests.histories.driver import run_plan
from tests.histories.judge import judge
from tests.histories.plan import ROUNDS, TRANSPORTS, Plan, faults_of, make_plan
from tests.support.network import isolate


def main(arguments: list[str] | None = None) -> int:
    options = _parse(arguments)
    if options.judge:
        passed = [_judge_again(directory, options.examples) for directory in options.judge]
    else:
        isolate()
        passed = [
            _run(make_plan(transport, seed, options.rounds, options.faults), options.keep)
            for transport, seed in product(options.transport, options.seeds)
        ]
    print(f"{sum(passed)} of {len(passed)} runs passed")
    return 0 if all(passed) else 1


def _run(plan: Plan, keep: bool) -> bool:
    directory = Path(tempfile.mkdtemp(prefix=f"history-{plan.transport}-{plan.seed}-"))
    try:
        run_plan(plan, directory)
        verdict = judge(records.load(directory))
    except Exception:  # noqa: BLE001 - the other runs continue
        (directory / "error.txt").write_text(traceback.format_exc())
        print(f"{plan.transport} seed {plan.seed}: ERROR; {directory}/error.txt", flush=True)
        return False
    if verdict.violations or keep:
        (directory / "verdict.txt").write_text(f"{verdict.summary()}\n{verdict.details(100)}\n")
        print(f"{verdict.summary()}; {directory}", flush=True)
    else:
        shutil.rmtree(directory)
        print(verdict.summary(), flush=True)
    return not verdict.violations


def _judge_again(directory: Path, examples: int) -> bool:
    verdict = judge(records.load(directory))
    print(f"{verdict.summary()}; {directory}")
    if verdict.violations and examples:
        print(verdict.details(examples))
    return not verdict.violations


def _seeds(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        seeds += range(int(first), int(last or first) + 1)
    return seeds


def _parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.histories", description=__doc__)
    add = parser.add_argument
    faults = sorted({fault for transport in TRANSPORTS for fault in faults_of(transport)})
    add("--seeds", type=_seeds, default=[1], help="such as 1-20 or 3,7")
    add("--transport", nargs="+", choices=TRANSPORTS, default=["mesh"])
    add("--rounds", type=int, default=ROUNDS, help="of faults, after the start of the cluster")
    add("--faults", nargs="+", choices=faults, default=(), help="default: a few for each round")
    add("--keep", action="store_true", help="also keep the histories of runs that pass")
    add("--judge", nargs="+", type=Path, metavar="RUN", help="judge kept histories again")
    add("--examples", type=int, default=5, help="violations that --judge shows for each rule")
    options = parser.parse_args(arguments)
    for directory in options.judge or ():
        if not (directory / f"{records.DRIVER}.jsonl").exists():
            parser.error(f"RUN must be the directory of a kept run, got {str(directory)!r}")
    if "netns" in options.transport and (reason := netns.missing()):
        parser.error(f"--transport netns is not available: {reason}")
    for transport in options.transport:
        if wrong := {*options.faults} - {*faults_of(transport)}:
            parser.error(f"--faults must exist over {transport}, got {sorted(wrong)}")
    return options


if __name__ == "__main__":
    sys.exit(main())
