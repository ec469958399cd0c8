"""The time limit of a test excludes the time in which its thread waited for a CPU.

The limit is there to end a hang. Beside 30 busy processes on two cores, 9 s of computation would
exceed two minutes.
"""

import signal
from collections.abc import Generator
from pathlib import Path
from types import FrameType
from typing import Any, Final

import pytest

SCHEDSTAT: Final = Path("/proc/thread-self/schedstat")
EXTENSION_MIN_S: Final = 1.0


def waited_for_cpu_s() -> float:
    """Return the total of this thread, or 0 on a system that does not report it."""
    try:
        return int(SCHEDSTAT.read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(settings: Any) -> Generator[None, bool, bool]:
    result = yield
    if settings.method == "signal" and callable(expire := signal.getsignal(signal.SIGALRM)):
        excluded_s = waited_for_cpu_s()

        def extend_or_expire(number: int, frame: FrameType | None) -> None:
            nonlocal excluded_s
            if (waited_s := waited_for_cpu_s() - excluded_s) < EXTENSION_MIN_S:
                expire(number, frame)
            else:
                excluded_s += waited_s
                signal.setitimer(signal.ITIMER_REAL, waited_s)

        signal.signal(signal.SIGALRM, extend_or_expire)
    return result
