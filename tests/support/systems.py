"""What tests need to run on every system, and marks for those that cannot."""

import ctypes
import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub._util import system

WINDOWS: Final = sys.platform == "win32"
IS_ROOT: Final = not WINDOWS and os.geteuid() == 0
FREE_THREADED: Final = "free-threading" in sys.version


def needs_unix(what: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(WINDOWS, reason=f"Windows has no {what}")


def needs_linux(what: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(sys.platform != "linux", reason=f"only Linux has {what}")


suspends: Final = needs_linux("/proc, which shows that a process has stopped")


def short_directory() -> tempfile.TemporaryDirectory[str]:
    """Return a directory for sockets. On Windows, a process that still exits keeps its files."""
    return tempfile.TemporaryDirectory(
        prefix="rt-", dir=system.SHORT_TMP, ignore_cleanup_errors=WINDOWS
    )


def count_threads() -> int:
    """Count the threads of this process; except on Linux, only those that Python started."""
    if sys.platform == "linux":
        return len(list(Path("/proc/self/task").iterdir()))
    return threading.active_count()


def count_files() -> int:
    """Count the open descriptors of this process, or on Windows its sockets."""
    if not WINDOWS:
        return len(list(Path("/dev/fd").iterdir()))
    name, get_name = ctypes.create_string_buffer(128), ctypes.windll.ws2_32.getsockname
    handles = map(ctypes.c_void_p, range(4, 2**14, 4))
    return sum(not get_name(x, name, ctypes.byref(ctypes.c_int(len(name)))) for x in handles)


def runs(pid: int) -> bool:
    """Return whether a process runs. A zombie does not: nobody here reaps the orphans of others."""
    if WINDOWS:
        import _winapi  # noqa: PLC0415

        try:
            process = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)
        except OSError:
            return False
        try:
            return _winapi.WaitForSingleObject(process, 0) == _winapi.WAIT_TIMEOUT
        finally:
            _winapi.CloseHandle(process)
    if sys.platform != "linux":
        listed = subprocess.run(["ps", "-ostat=", f"-p{pid}"], capture_output=True, check=False)
        return listed.stdout.strip()[:1] not in (b"", b"Z")
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:  # the second, if it ends during the read
        return False
