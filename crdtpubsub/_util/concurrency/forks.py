"""Runs the package's handlers once in each forked child, even if the fork skipped Python's hooks.

uWSGI and other C programs call `fork` without running the hooks of `os.register_at_fork`. The child
runs the handlers at its first `detect_fork`, so they may run long after the fork.
"""

import _thread
import os
import traceback
from collections.abc import Callable
from typing import Final

from crdtpubsub._util import system

fork_mark: Final = system.wiped_on_fork()
"""A byte that Linux sets to 0 in a forked child. It is 1 again once the handlers have run.

`detect_fork` calls `os.getpid`, which costs too much for each message. So code on that path calls
it only if `fork_mark[0]` is 0. Other systems never clear the byte.
"""
fork_mark[0] = 1

_handlers: Final[list[Callable[[], object]]] = []
_pid = os.getpid()  # the process to which the package's state belongs
_locks: Final[dict[int, _thread.RLock]] = {}  # by pid, because an inherited lock may be held
_handling_in: int | None = None  # the pid, while the handlers run


def after_fork_in_child(handler: Callable[[], object]) -> None:
    """Register a handler. Handlers run in the order of their registration."""
    _handlers.append(handler)


def detect_fork() -> None:
    """Run the handlers if this process is a child that has not run them yet. Thread-safe."""
    global _pid, _handling_in  # noqa: PLW0603  (process-wide state)
    pid = os.getpid()
    if pid == _pid and fork_mark[0]:
        return
    with _locks.setdefault(pid, _thread.RLock()):
        if pid == _handling_in:  # a reentrant call, from a finalizer that a handler has triggered
            return
        if pid == _pid and fork_mark[0]:  # another thread was faster
            return
        try:
            _handling_in = pid
            _run_handlers()
            _pid = pid
            fork_mark[0] = 1
        finally:
            _handling_in = None


def _run_handlers() -> None:
    for handler in _handlers:
        try:
            handler()
        except Exception:  # noqa: BLE001  (the others still run, as those of `os.fork` do)
            traceback.print_exc()


system.register_at_fork(after_in_child=detect_fork)
