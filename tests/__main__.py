"""Run every check that must pass before a change lands: `python -m tests [pytest arguments]`.

`python -m tests --nightly` adds the tests that take hours: soaks, fuzzing, thousands of worlds.

The linters run first and print one line each on success. pytest runs last, so that its summary is
the last line. All checks run even if one fails; the exit code is that of the first failure.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import sysconfig
import time
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
SCRIPTS: Final = Path(sysconfig.get_path("scripts"))  # of this interpreter's venv, activated or not
LINTERS: Final = (
    ("ruff", "format", "--check", "."),
    ("ruff", "check", "."),
    ("mypy",),
    ("lint-imports",),
)
# Three workers for two cores: tests on real processes mostly wait.
PYTEST: Final = (
    "pytest",
    "-q",
    "-rs",
    "-W",
    "error",
    "-n",
    "3",
    "--dist",
    "loadgroup",
    "--durations=20",
)


def main(arguments: list[str]) -> int:
    """Run all checks, print their durations, and return the first failing exit code."""
    pytest_arguments = [argument for argument in arguments if argument != "--nightly"]
    if pytest_arguments != arguments:
        os.environ["HYPOTHESIS_PROFILE"] = "nightly"
    codes = [_lint(command) for command in LINTERS]
    pytest = (*PYTEST, *pytest_arguments)
    print("$", shlex.join(pytest), flush=True)
    codes.append(subprocess.run(_here(pytest), cwd=ROOT, check=False).returncode)
    return next((code if code > 0 else 128 - code for code in codes if code != 0), 0)


def _lint(command: tuple[str, ...]) -> int:
    """Run one linter, and show its output only if it fails."""
    print("$", shlex.join(command), end="  ", flush=True)
    started_s = time.monotonic()
    ran = subprocess.run(
        _here(command),
        cwd=ROOT,
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    took_s = time.monotonic() - started_s
    if ran.returncode == 0:
        print(f"# ok, {took_s:.1f} s", flush=True)
    else:
        print(f"# FAILED with exit code {ran.returncode}, {took_s:.1f} s", flush=True)
        print(ran.stdout, flush=True)
    return ran.returncode


def _here(command: tuple[str, ...]) -> list[str]:
    """Resolve the command to the tool that is installed beside this interpreter."""
    tool = SCRIPTS / command[0]
    if not tool.exists():
        sys.exit(
            f"{command[0]} is not installed here; run: {sys.executable} -m pip install -e '.[dev]'"
        )
    return [str(tool), *command[1:]]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
