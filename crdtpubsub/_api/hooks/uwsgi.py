"""Support for uWSGI, which skips Python's fork hooks, and may keep threads from running.

uWSGI's master releases the GIL, forks, and has the worker acquire the GIL. If a node's thread held
or awaited the GIL at the fork, the worker hangs before it runs any Python code. Most workers would
hang if the master's node has a peer, so the threads of its nodes pause during each fork.

Only the C library's fork handlers run at such a fork, so `UwsgiSupport` registers two there:

    `_pause`, before the fork       blocks each thread of a node on a lock, its *gate*
    `_resume`, in the master        releases the gates
"""

import atexit
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from functools import partial
from operator import methodcaller
from types import ModuleType
from typing import Final

from crdtpubsub._runtime.reports.logs import log, log_fields, pause_handlers, resume_handlers
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._runtime.storage.database import pause_transactions, resume_transactions
from crdtpubsub._transport.security import zap_handlers
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.forks import after_fork_in_child, detect_fork
from crdtpubsub._util.concurrency.native import Lock, get_ident, sleep

PAUSE_MAX_S: Final = 2.0
"""How long a fork waits for each thread of a node."""

SETTLE_S: Final = 0.002
SETTLE_MAX_S: Final = 0.5
"""Some threads cannot be paused, such as those of `async_to_sync`. A fork checks every `SETTLE_S`
whether they are idle, for up to `SETTLE_MAX_S`."""

FORK_HOOKS_OPTION: Final = "py-call-uwsgi-fork-hooks"
"""With this option uWSGI forks as `os.fork` does."""


def _server() -> ModuleType | None:
    """Return the module that uWSGI provides to its applications, or None under other programs."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "has_threads") else None


class _PostForkHook:
    """Detects the fork, and then calls the application's hook."""

    def __init__(self, previous: Callable[[], object] | None) -> None:
        self._previous = previous

    def __call__(self) -> None:
        detect_fork()
        if self._previous is not None:
            self._previous()


def install_post_fork_hook() -> None:
    """Have each new worker detect the fork at once, and so let go of the nodes of the master.

    If the application replaces the hook later, a worker does so when it first uses a node.
    """
    if (uwsgi := _server()) is not None:
        hook = getattr(uwsgi, "post_fork_hook", None)
        if not isinstance(hook, _PostForkHook):
            vars(uwsgi)["post_fork_hook"] = _PostForkHook(hook)


def _pause_thread(call_soon: Callable[[Callable[[], object]], object]) -> Lock:
    """Block the thread that serves `call_soon`, until the returned lock is released."""
    paused = Lock()
    gate = Lock()
    paused.acquire()
    gate.acquire()
    # The thread runs `paused.release()` and then `gate.acquire()`, through `list(map(...))`. That
    # is all C code, so the thread keeps the GIL until it blocks at the gate. Between two lines of
    # Python it could lose the GIL, and would be waiting for it at the fork.
    steps: Iterator[object] = map(methodcaller("__call__"), (paused.release, gate.acquire))
    call_soon(partial(list, steps))
    paused.acquire(timeout=PAUSE_MAX_S)
    return gate


def pause_io_thread(node: Runtime) -> Lock:
    """Block the I/O thread until the returned lock is released."""
    run_in_io_thread = partial(node.call_soon, "fork")

    def run_after_next_iteration(block: Callable[[], object]) -> None:
        run_in_io_thread(partial(run_in_io_thread, block))

    # In that extra iteration the thread sends the open batch, so the worker inherits none.
    # `publish` appends to an open batch without checking for a fork. So a worker that has not
    # detected the fork yet would lose the message instead of raising `ForkedError`.
    return _pause_thread(run_after_next_iteration)


class UwsgiSupport:
    """Pauses the nodes of uWSGI's master during forks, and warns of unsuitable options."""

    def __init__(self, running: Callable[[], Collection[Runtime]]) -> None:
        self._running = running
        self._gates: list[Lock] = []  # a paused thread waits for each
        self._unregister: Callable[[], object] | None = None  # removes `_pause` and `_resume`
        # `_pause` also runs inside `os.fork`, which keeps the GIL and so needs no pause. Only
        # `os.fork` runs Python's fork hooks, so these mark its thread. The call stack cannot tell
        # the two apart: with `pyuwsgi`, a Python script calls uWSGI, so both have Python callers.
        self._threads_in_os_fork: set[int] = set()
        system.register_at_fork(
            before=lambda: self._threads_in_os_fork.add(get_ident()),
            after_in_parent=lambda: self._threads_in_os_fork.discard(get_ident()),
        )
        atexit.register(self._uninstall)  # uWSGI may fork after the interpreter has ended
        after_fork_in_child(self._uninstall)

    def on_start(self, node_name: str) -> None:
        if (uwsgi := _server()) is None:
            return
        install_post_fork_hook()  # the application may have replaced it
        if not uwsgi.has_threads:
            log.warning(
                "%s: uWSGI runs without threads, so messages are delayed or lost between "
                "requests; start it with --enable-threads",
                node_name,
                extra=log_fields("uwsgi_without_threads", node_name),
            )
        if uwsgi.worker_id() == 0 and self._unregister is None:  # worker 0 is the master
            # This works like `pthread_atfork`. Without glibc it does nothing, and returns None.
            self._unregister = system.register_at_c_fork(self._pause, self._resume)
            if self._unregister is None and FORK_HOOKS_OPTION not in uwsgi.opt:
                log.warning(
                    "%s: started before uWSGI forks, so workers may hang; start uWSGI with "
                    "--lazy-apps or --%s",
                    node_name,
                    FORK_HOOKS_OPTION,
                    extra=log_fields("uwsgi_before_fork", node_name),
                )

    def _uninstall(self) -> None:
        self._gates.clear()
        self._threads_in_os_fork.clear()
        if self._unregister is not None:
            self._unregister()
            self._unregister = None

    def _pause(self) -> None:
        if get_ident() in self._threads_in_os_fork:
            return
        for node in self._running():
            if node.status.endpoint and not node.stopped():  # its I/O thread is serving
                self._gates.append(pause_io_thread(node))
        for handler in zap_handlers():  # the threads that authenticate connections with a secret
            self._gates.append(_pause_thread(handler.call_soon))
        pause_handlers()  # the threads that run log handlers
        pause_transactions()  # the threads that save lasting channels
        _wait_for_idle_threads()

    def _resume(self) -> None:
        if get_ident() in self._threads_in_os_fork:
            return
        resume_handlers()
        resume_transactions()
        while self._gates:
            self._gates.pop().release()


def _wait_for_idle_threads() -> None:
    """Wait until the other threads are idle three times in a row, for up to `SETTLE_MAX_S`.

    One idle moment proves little: a thread that waits for the GIL seems idle too.
    """
    until = system.monotonic() + SETTLE_MAX_S
    idle_checks = 0
    me = threading.get_native_id()
    while idle_checks < 3 and system.monotonic() < until:
        sleep(SETTLE_S)
        thread_ids = {thread.native_id for thread in threading.enumerate()}
        others = {x for x in thread_ids if x is not None and x != me}  # None: it is just starting
        idle_checks = 0 if any(map(system.is_runnable, others)) else idle_checks + 1
