"""One run and its verdict. A pool's processes cannot import this from a package's `__main__`."""

import os
import shutil
import tempfile
import traceback
from pathlib import Path

from tests.histories import records
from tests.histories.driver import run_plan
from tests.histories.judge import judge
from tests.histories.plan import Plan
from tests.support.network import isolate


def run_and_judge(plan: Plan, parent: Path, keep: bool) -> tuple[bool, str]:
    """Return whether all rules hold, and the line to print."""
    isolate()
    directory = Path(tempfile.mkdtemp(prefix=f"{plan.transport}-{plan.seed}-", dir=parent))
    try:
        run_plan(plan, directory)
        verdict = judge(records.load(directory))
    except Exception:  # noqa: BLE001 - the other runs continue
        (directory / "error.txt").write_text(traceback.format_exc())
        load = f"the load average is {os.getloadavg()[0]:.0f}"  # a starved process may not start
        return False, f"{plan.transport} seed {plan.seed}: ERROR; {load}; {directory}/error.txt"
    if not verdict.violations and not keep:
        shutil.rmtree(directory)
        return True, verdict.summary()
    (directory / "verdict.txt").write_text(f"{verdict.summary()}\n{verdict.details(100)}\n")
    return not verdict.violations, f"{verdict.summary()}; {directory}"
