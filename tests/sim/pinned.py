"""Each planted bug is pinned to one random world that detects it. `pinned.json` has the seeds.

A change of the engine can move them. This command keeps each seed that still detects its bug,
searches for the others, and rewrites the table. It accepts pytest's arguments, such as `-n 2`:

    python -m tests.sim.pinned
"""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Container, Iterable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Final

import pytest

from crdtpubsub.sim import Summary, run_world

Plant = Callable[[pytest.MonkeyPatch], AbstractContextManager[Any] | None]
"""Injects a bug with the patch, or returns a context manager that injects it."""

Run = Callable[[int], object]
"""Runs the world of a seed, and raises `AssertionError` if a check fails."""

VIOLATION: Final = r"^seed \d+ at"
"""Matches a failed check of the simulator, and no assertion of the engine."""

_MODULE: Final = "tests.sim.pinned"
_TABLE: Final = Path(__file__).with_name("pinned.json")
_SEEDS: Final = range(300)


def check_world(seed: int, **options: Any) -> Summary:
    """Call `run_world`, and raise `AssertionError` if it fails."""
    summary = run_world(seed, **options)
    if not summary.converged:
        raise AssertionError(summary.failure)
    return summary


def cases(
    rows: Iterable[tuple[Any, ...]], *, quick: Container[Plant] = (), nightly: Container[Plant] = ()
) -> list[Any]:
    """Return parameters named after the plant that begins each row; `slow` by default."""

    def marks(plant: Plant) -> list[pytest.MarkDecorator]:
        if plant in quick:
            return []
        return [pytest.mark.nightly if plant in nightly else pytest.mark.slow]

    return [pytest.param(*row, id=row[0].__name__, marks=marks(row[0])) for row in rows]


@pytest.fixture
def pinned(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Return `detects(plant, run, failure="", *, seeds=range(300), control=False)`.

    It checks that the test's pinned world fails with the bug, with a message that matches the
    pattern `failure`. With `control`, the same world must pass without the bug. A search tries the
    `seeds` in order, and always runs the control.
    """
    key = _key(request.node)

    def detects(
        plant: Plant,
        run: Run,
        failure: str = "",
        *,
        seeds: Iterable[int] = _SEEDS,
        control: bool = False,
    ) -> None:
        seed = _read_table().get(key)
        miss = "no seed is pinned" if seed is None else _miss(plant, run, failure, seed)
        if miss and request.config.pluginmanager.has_plugin(_MODULE):
            seed = next((x for x in seeds if not _miss(plant, run, failure, x)), None)
            assert seed is not None, "no world detects this bug"
            run(seed)
            request.node.user_properties.append((_MODULE, (key, seed)))
        elif miss:
            command = shlex.join(["python", "-m", _MODULE, request.node.nodeid])
            pytest.fail(
                f"the pinned world does not detect this bug: {miss}\n"
                f"Search for a new seed, or for all stale ones without the argument:\n{command}",
                pytrace=False,
            )
        elif control:
            run(seed)

    return detects


def _miss(plant: Plant, run: Run, failure: str, seed: int) -> str | None:
    """Describe how a world misses the bug; return None if it fails as expected."""
    with pytest.MonkeyPatch.context() as patch, plant(patch) or nullcontext():
        try:
            run(seed)
        except AssertionError as error:
            is_expected = re.search(failure, str(error))
            return None if is_expected else f"seed {seed} fails without {failure!r}: {error}"
    return f"seed {seed} no longer fails"


def _key(item: pytest.Item) -> str:
    return f"{item.path.parent.name}/{item.path.name}::{item.name}"


def _read_table() -> dict[str, int]:
    return json.loads(_TABLE.read_text())


def _write_table(table: dict[str, int]) -> None:
    _TABLE.write_text(json.dumps(table, indent=0, sort_keys=True) + "\n")


# ---------------------------------------------------------------- the search, as a pytest plugin


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if "pinned" in getattr(item, "fixturenames", ())]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Save and print each new seed. Only the main process writes the table."""
    found = dict(report.user_properties).get(_MODULE)
    if found and report.when == "call" and "PYTEST_XDIST_WORKER" not in os.environ:
        key, seed = found
        _write_table(_read_table() | {key: seed})
        print(f"\n{key}: seed {seed}", flush=True)


if __name__ == "__main__":
    command = [sys.executable, "-m", "pytest", "-q", "-p", _MODULE, "--timeout=0"]
    command += ["-m", "slow or nightly or not slow"]  # all of them
    command += ["-o", "testpaths=tests/sim"]
    sys.exit(subprocess.run([*command, *sys.argv[1:]], check=False).returncode)
