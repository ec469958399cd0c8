"""Describes the process of a node, so that an operator can find it."""

import os
import sys
import time
from pathlib import PurePath
from typing import Final

from crdtpubsub._protocol.wire.messages import ProcessInfo
from crdtpubsub._util import system
from crdtpubsub._util.version import VERSION

NAME_MAX: Final = 63
"""The most characters of a host or program name. Even at four bytes for each character, such a name
is within the limit of the wire format."""


WALL_TICK_S: Final = max(0.0005, time.get_clock_info("time").resolution)


def this_process() -> ProcessInfo:
    """Describe the calling process, for a node that starts now."""
    host = system.host_name()
    started_ms = max(0, int(1000 * time.time()))
    return ProcessInfo(_as_name(host), os.getpid(), _as_name(_program()), VERSION, started_ms)


class WallSteps:
    """Measures by how much the wall clock has been set since this object was created."""

    def __init__(self) -> None:
        self._least_s, self._most_s = self._offset_bounds()

    @staticmethod
    def _offset_bounds() -> tuple[float, float]:
        """The thread may be descheduled between two readings, so the offset is an interval."""
        before = system.monotonic()
        wall = time.time()
        return wall - system.monotonic() - WALL_TICK_S, wall - before + WALL_TICK_S

    def total_ms(self) -> int:
        least_s, most_s = self._offset_bounds()
        if least_s <= self._most_s and most_s >= self._least_s:
            return 0
        return round(1000 * (least_s + most_s - self._least_s - self._most_s) / 2)


def _program() -> str:
    """Return the name of the main module or script, without arguments: they can hold secrets."""
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    module = getattr(spec, "name", "__main__")
    if isinstance(module, str) and module != "__main__":  # python -m
        return module.removesuffix(".__main__")
    path = getattr(main, "__file__", None)
    if not path:
        # If a program started as `python -m package` spawns a worker with `multiprocessing`, the
        # worker's `__main__` has no file. But the worker has its parent's `argv`.
        command = str(sys.argv[0]) if sys.argv else ""
        path = command if command.endswith(f"{os.sep}__main__.py") else "python"
    script = PurePath(str(path))
    return script.parent.name if script.name == "__main__.py" else script.name


def _as_name(text: str) -> str:
    return "".join([char if char.isprintable() else "?" for char in text[:NAME_MAX]]) or "?"


def utc_text(unix_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_s))


def describe(process: ProcessInfo) -> str:
    return (
        f"{process.program}, pid {process.pid} on {process.host}, version {process.version}, "
        f"started {utc_text(process.started_ms / 1000)}"
    )
