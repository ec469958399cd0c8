"""A Windows CPython under Wine, in a directory of its own."""

import os
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from threading import Thread
from typing import Final

import pytest

from tests.support.network import in_machine_network
from tests.support.releases import ROOT
from tests.support.tools import install_from_conda_forge, is_on_conda_forge

PYTHON: Final = (ROOT / ".python-version").read_text("utf-8").strip()

ONLY_ON_WINDOWS: Final = ("colorama", "pywin32", "tzdata")
"""Dependencies that pip misses, because it evaluates markers for the system on which it runs."""

FOR_WINE: Final = "cryptography<42"
"""Daphne imports it, and later wheels need a system library that Wine 8 lacks."""

DISABLED: Final = "mscoree,mshtml,wbemprox,winedbg.exe,winemenubuilder.exe="
"""Wine would download Mono and Gecko, crash in `platform.system`, wait in a debugger after a
crash, and write menu entries into the home directory."""

NOT_INHERITED: Final = (
    "CRDTPUBSUB_", "HYPOTHESIS_", "PYTEST_", "PYTHON", "WINE", "DISPLAY", "WAYLAND_", "TMPDIR",
)  # fmt: skip
"""Prefixes of variables. With `TMPDIR`, pytest under Wine would clean up the outer run's files."""

POLL_FOR_WAKE_UPS: Final = """
_select = IocpProactor.select
def _select_briefly(self, timeout=None):
    return _select(self, 0.1 if timeout is None else min(timeout, 0.1))
IocpProactor.select = _select_briefly
"""
"""Appended to asyncio. On a busy machine, Wine 8 can miss the wake-up of `call_soon_threadsafe`: a
plain loop over `asyncio.to_thread` then hangs after a few thousand calls."""


class Wine:
    def __init__(self, directory: Path) -> None:
        self._lines: list[bytes] = []
        self._python = directory / "python"
        self._environment = {
            **{name: x for name, x in os.environ.items() if not name.startswith(NOT_INHERITED)},
            "WINEPREFIX": str(directory / "prefix"),
            "WINEPATH": f"Z:{self._python};Z:{self._python}/Library/bin",
            "WINEDLLOVERRIDES": DISABLED,
            "WINEDEBUG": "-all",
            "PYTHONPATH": f"Z:{ROOT}",
            "PYTEST_PLUGINS": "pytest_crdtpubsub",  # the package is not installed
            "CI": "true",
        }

    def install(self) -> None:
        if not is_on_conda_forge("--platform", "win-64", f"python={PYTHON}"):
            pytest.skip(f"conda-forge offers no Python {PYTHON} for Windows")
        install_from_conda_forge(self._python, "--platform", "win-64", f"python={PYTHON}")
        events = self._python / "Lib" / "asyncio" / "windows_events.py"
        source = events.read_text("utf-8")
        events.unlink()  # it may be a hard link into the package cache
        events.write_text(source + POLL_FOR_WAKE_UPS, "utf-8")
        project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
        needed = [*project["dependencies"], *project["optional-dependencies"]["portable"]]
        with in_machine_network():
            subprocess.run(
                [
                    sys.executable, "-m", "pip", "install", "-q", "--no-compile",
                    "--target", self._python / "Lib" / "site-packages", "--only-binary", ":all:",
                    "--platform", "win_amd64", "--python-version", PYTHON,
                    *needed, *ONLY_ON_WINDOWS, FOR_WINE,
                ],
                check=True,
            )  # fmt: skip
        with self._started("winecfg", "-v", "win10") as configuring:  # Wine 8 says Windows 7
            code = configuring.wait()
        assert code == 0, self.output()

    def python(self, *arguments: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
        """Return a context that runs Python, and at its end kills all processes of this Wine."""
        return self._started(str(self._python / "python.exe"), *arguments)

    def output(self) -> str:
        """Return what the last program has printed."""
        return b"".join(self._lines).decode(errors="replace")

    @contextmanager
    def _started(self, *command: str) -> Iterator[subprocess.Popen[bytes]]:
        self._lines = []
        with subprocess.Popen(
            ["wine", *command], cwd=ROOT, env=self._environment,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        ) as process:  # fmt: skip
            # The services of Wine keep the pipe open, so its end is not that of the program.
            reader = Thread(target=self._lines.extend, args=[process.stdout])
            reader.start()
            try:
                yield process
            finally:
                process.kill()
                for option in ("--kill", "--wait"):
                    subprocess.run(["wineserver", option], env=self._environment, check=False)
                reader.join()
