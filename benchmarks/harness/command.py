"""What every benchmark has as a command: `--quick` and, on a terminal, progress and a table."""

import argparse
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

from benchmarks.harness.output import TABLE_LINES, Lines
from benchmarks.harness.progress import PROGRESS, width_of
from benchmarks.harness.text_table import render
from benchmarks.suite import BENCHMARKS


class Parser(argparse.ArgumentParser):
    """The options of a module, with its header as the help. `suite.py` defines its `--quick`."""

    def __init__(self, module_name: str) -> None:
        module = sys.modules[module_name]
        super().__init__(
            description=module.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
        )
        self._benchmark = BENCHMARKS.get(_name_of(module))
        if self._benchmark:
            text = f"a short, rough run with the defaults {self._benchmark.quick}"
            self.add_argument("--quick", action="store_true", help=text)

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        given = sys.argv[1:] if args is None else args
        if self._benchmark and super().parse_args(given).quick:
            given = [*self._benchmark.quick.split(), *given]  # the last of two options counts
        return super().parse_args(given, namespace)


def run_command(main: Callable[[], int | None]) -> NoReturn:
    """Run a benchmark and exit. One that fails or is interrupted shows its results so far."""
    module = sys.modules[main.__module__]
    _forget_settings()
    try:
        with _temporary_runtime_directory(), PROGRESS.shown():
            sys.exit(main())
    finally:
        if TABLE_LINES:
            print_table(module, TABLE_LINES)


def _forget_settings() -> None:
    """Keep the nodes of a benchmark, and of its children, out of the user's own cluster."""
    for name in [name for name in os.environ if name.startswith("CRDTPUBSUB_")]:
        if name != "CRDTPUBSUB_RUNTIME_DIR":
            del os.environ[name]


@contextmanager
def _temporary_runtime_directory() -> Iterator[None]:
    """It also holds the default state directories. A child keeps that of its parent."""
    short_tmp = "/tmp" if os.name == "posix" else tempfile.gettempdir()
    inherited = Path(os.environ.get("CRDTPUBSUB_RUNTIME_DIR", "/")).parents
    if Path(short_tmp) in inherited or Path(tempfile.gettempdir()) in inherited:
        yield
        return
    with tempfile.TemporaryDirectory(dir=short_tmp, ignore_cleanup_errors=True) as directory:
        os.environ["CRDTPUBSUB_RUNTIME_DIR"] = directory
        yield


def print_table(module: ModuleType, lines: Lines) -> None:
    """Print the module's question and its results. Its function `for_table` may rearrange them."""
    if hasattr(module, "for_table"):
        lines = module.for_table(lines)
    question = str(module.__doc__).partition("\n")[0]
    print(render(question, lines, width_of(sys.stdout)), end="\n\n", flush=True)


def _name_of(module: ModuleType) -> str:
    return Path(str(module.__file__)).stem  # its `__name__` may be "__main__"
