"""JSON lines, log messages, and the facts about the machine."""

import json
import os
import platform
import re
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any, Final, TextIO

import zmq

from benchmarks.harness.progress import PROGRESS

ROOT: Final = Path(__file__).resolve().parents[2]

Lines = Sequence[Mapping[str, Any]]

TABLE_LINES: Final[list[Mapping[str, Any]]] = []
"""The results so far, if stdout is a terminal."""


@cache
def _fixed_facts() -> dict[str, object]:
    return {
        "commit": _commit(),
        "python": platform.python_version(),
        "build": build(sysconfig.get_config_vars()),
        "pyzmq": zmq.__version__,
        "libzmq": zmq.zmq_version(),
        "cpu": _cpu(),
        "cores": os.cpu_count(),
        "date": f"{datetime.now(tz=UTC):%Y-%m-%d}",
    }


def facts() -> dict[str, object]:
    """Return the machine, the software versions and the current load."""
    return {**_fixed_facts(), "load": [round(x, 2) for x in os.getloadavg()]}


def warn_if_busy() -> None:
    """Log a warning if other processes used more than half a core before the run."""
    if os.getloadavg()[0] > 0.5:
        log("this machine has other work: trust ratios and CPU times, and no absolute figure")


def build(variables: Mapping[str, object]) -> str:
    """Say whether the interpreter with these sysconfig variables was built with PGO and LTO.

    Debian's variables describe its shared library, which has neither. The compiler flags of its
    executable are recorded in `python.o`, which the package python3-dev installs.
    """
    flags = f"{variables.get('CONFIG_ARGS')} {variables.get('PY_CORE_CFLAGS')}".encode()
    with suppress(OSError):
        flags += Path(str(variables.get("LIBPL")), "python.o").read_bytes()
    signs = {
        "PGO": rb"--enable-optimizations(?!=no)|-fprofile-(instr-)?use",
        "LTO": rb"--with-lto(?!=no)|-flto",
    }
    found = [name for name, sign in signs.items() if re.search(sign, flags)]
    return f"built with {' and '.join(found)}" if found else "no PGO or LTO detected"


def _commit() -> str:
    given = os.environ.get("BENCH_COMMIT")  # the tree under test was copied out of its repository
    if given:
        return given
    try:
        ran = subprocess.run(
            ["git", "describe", "--always", "--dirty", "--abbrev=10", "--exclude=*"],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
            timeout=10,
        )
    except OSError, subprocess.SubprocessError:
        return "unknown"
    return ran.stdout.strip()


def _cpu() -> str:
    try:
        text = Path("/proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        return platform.processor() or "unknown"
    names = [line.split(":", 1)[1].strip() for line in text.splitlines() if "model name" in line]
    return names[0] if names else platform.machine()


def emit(benchmark: str, case: str, **values: object) -> None:
    """Print the figures of one case, with the facts."""
    print_line({"benchmark": benchmark, "case": case, **values, "facts": facts()})


def ratios_as_figures(lines: Lines) -> Lines:
    """Turn the `ratios` of times into figures, which the table shows."""
    return [
        {**line, **{key.replace("_ms", "_ratio"): x for key, x in line.get("ratios", {}).items()}}
        for line in lines
    ]


def print_line(line: Mapping[str, object]) -> None:
    """Print the line as JSON or, on a terminal, keep it for the table."""
    if sys.stdout.isatty():
        TABLE_LINES.append(line)
    else:
        print_text(json.dumps(line), sys.stdout)


def print_summary(text: str) -> None:
    """Print a summary of the JSON lines to stderr, unless a terminal gets the table instead."""
    if not sys.stdout.isatty():
        print_text(text, sys.stderr)


def log(text: str) -> None:
    print_text(f"benchmarks: {text}", sys.stderr)


def print_text(text: str, file: TextIO) -> None:
    with PROGRESS.erased():
        print(text, file=file, flush=True)
