"""Fork and exit hooks for the nodes of this process.

The rule: a process closes its own nodes when it exits, and a forked child never closes those of its
parent. `atexit` is not enough: the workers of `multiprocessing` and Celery skip it, and so does
uvicorn after SIGTERM. Each of these gets a hook of its own. A node may also start after its hook
has run, so the last step of the exit closes such *late* nodes.

    process                   closes its nodes in      and the late ones in
    a normal program          `_ExitHook.__call__`     `_ExitHook.__del__`
    `multiprocessing` worker  `_close_in_worker`       `_FlushHook`
    Celery worker             its shutdown signal
    uvicorn after SIGTERM     `_CapturedSignals`
    RQ job                    `_JobExit`

Each hook also logs the last losses, such as the jobs that a loop was still reading when its node
closed earlier.

Some hooks need private attributes of other libraries. If one is missing, `private_attribute` logs
its `otherwise` text, and returns None.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Final, NoReturn, Protocol

from crdtpubsub._api.hooks.rq import is_in_job
from crdtpubsub._api.hooks.uwsgi import UwsgiSupport, install_post_fork_hook
from crdtpubsub._runtime.reports.logs import wait_for_log_threads
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._runtime.unread_jobs import log_deferred_warnings
from crdtpubsub._util.concurrency.conditions import wait_until
from crdtpubsub._util.concurrency.forks import after_fork_in_child, detect_fork
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub._util.private_parts import private_attribute
from crdtpubsub._util.system import monotonic


class LossReporter(Protocol):
    def report_losses(self) -> None: ...


_created: weakref.WeakSet[Runtime] = weakref.WeakSet()
_running: weakref.WeakSet[Runtime] = weakref.WeakSet()
_loss_reporters: weakref.WeakSet[LossReporter] = weakref.WeakSet()
_worker_hooks_installed = False  # see `_install_worker_hooks`
_uwsgi: Final = UwsgiSupport(lambda: list(_running))

EXIT_PRIORITY: Final = -100
"""Exit priority: after the queues and children of `multiprocessing`, which may need a node."""

JOB_FLUSH_MAX_S: Final = 0.25
"""How long the node of an RQ job waits for its peers at the exit. Its calls have waited already."""

JOB_EXIT_MAX_S: Final = 5.0
"""How long a finished RQ job waits for its nodes to close. On a busy machine, that takes long."""


def register_created(node: Runtime) -> None:
    """Register a new node, so that it is notified of a fork."""
    # If a fork is still undetected, handle it first. `_forget_in_child` would otherwise run later,
    # and treat this new node as one of the parent's.
    detect_fork()
    _created.add(node)
    install_post_fork_hook()  # only under uWSGI


def register_started(node: Runtime) -> None:
    """Register a started node, so that it is closed at the exit of the process."""
    if sys.is_finalizing():  # Python 3.11 would wait for ever for the node's thread
        raise RuntimeError("can't create new thread at interpreter shutdown")
    _running.add(node)
    _install_worker_hooks()
    _install_late_worker_hook()
    install_uvicorn_hook()
    _install_job_hook()
    _uwsgi.on_start(node.status.name)


def report_losses_at_exit(reporter: LossReporter) -> None:
    """Call the reporter once the nodes have closed, since their last deliveries may overflow."""
    _loss_reporters.add(reporter)


def _close_all(**_signal_args: object) -> None:  # Celery's signal passes keywords
    detect_fork()
    nodes = list(_running)
    for node in nodes:  # stop all first, so that they close in parallel
        node.on_process_exit()
    for node in nodes:
        node.close()
    wait_for_log_threads()
    _report_last_losses()


def _report_last_losses() -> None:
    """Log the losses that show only after the nodes have closed."""
    log_deferred_warnings()
    for reporter in list(_loss_reporters):
        reporter.report_losses()


def _close_late_nodes() -> None:
    if not all(node.status.closing for node in list(_running)):
        _close_all()
    _report_last_losses()  # the application may have closed a late node itself


class _ExitHook:
    """Closes the nodes when `atexit` calls it, and the late ones when `atexit` releases it.

    Another `atexit` function may start a node after this hook has run. It may even be the first to
    import the package, and `atexit` never calls a hook that is registered that late. But after its
    last call, `atexit` drops its references to all hooks. That runs `__del__`, while threads still
    work.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()

    def __call__(self) -> None:
        self._pid = os.getpid()  # a forked child that gets here is exiting too: see `__del__`
        _close_all()

    def __del__(self) -> None:
        # From Python 3.13, a new `multiprocessing` worker drops the inherited hooks as it starts.
        # That is no exit, and the pid shows it.
        if self._pid == os.getpid():
            _close_late_nodes()


def _install_worker_hooks() -> None:
    """Install exit hooks for forked workers, which end with `os._exit` and so skip `atexit`.

    Before a worker exits, `multiprocessing` runs its finalizers and Celery sends a signal. If
    neither is imported, this process is not their worker. A process that is killed, or calls
    `os._exit` in any other way, sends no goodbye.
    """
    global _worker_hooks_installed  # noqa: PLW0603  (process-wide state)
    if _worker_hooks_installed:
        return
    _worker_hooks_installed = True
    if (util := sys.modules.get("multiprocessing.util")) is not None:
        _add_finalizer(util)
        # A forkserver's worker imports the main module, which may start a node, and then clears its
        # finalizers. So add the finalizer again after that.
        util.register_after_fork(util, _add_finalizer)
    if (signals := sys.modules.get("celery.signals")) is not None:
        signals.worker_process_shutdown.connect(_close_all, weak=False)


def _add_finalizer(util: ModuleType) -> None:
    util.Finalize(None, _close_in_worker, exitpriority=EXIT_PRIORITY)


def _close_in_worker() -> None:
    """Close the nodes of a `multiprocessing` worker, once it has failed or its threads ended."""
    multiprocessing = sys.modules["multiprocessing"]
    if multiprocessing.current_process().name == "MainProcess":
        return  # `atexit` closes the main process's nodes, after the application's handlers
    try:
        # Up to 3.12, a worker runs finalizers, then prints its error, and then joins its threads.
        # Those threads may still use the nodes, so join them here first. After a failure, do not:
        # the wait would delay the error.
        has_succeeded = isinstance(sys.exception(), SystemExit | None)
        # A worker of billiard, Celery's fork of `multiprocessing`, has no `parent_process`. It
        # never joins its threads.
        if _running and multiprocessing.parent_process() and has_succeeded:
            _join_threads()
    finally:
        _close_all()


def _join_threads() -> None:
    """Wait for the other threads, as the interpreter does at its exit.

    `Thread.join` would hang: only `threading._shutdown` ends thread pools, and wakes the threads
    that join the main thread.
    """
    shutdown = private_attribute(
        threading,
        "_shutdown",
        of="threading",
        otherwise="a multiprocessing worker closes its nodes before its other threads have ended",
    )
    if shutdown is not None:
        shutdown()  # idempotent


def _install_late_worker_hook() -> None:
    """If a `multiprocessing` worker is past its finalizers, close its nodes after its threads.

    Up to 3.12, such a worker only joins its threads, and flushes stdout and stderr. So the hook
    replaces the function that flushes them.
    """
    util = sys.modules.get("multiprocessing.util")
    if util is None or not util.is_exiting():
        return
    flush = private_attribute(
        util,
        "_flush_std_streams",
        of="multiprocessing.util",
        otherwise="a node that starts after a worker's target has returned may lose its messages",
    )
    if flush is not None and not isinstance(flush, _FlushHook):
        vars(util)["_flush_std_streams"] = _FlushHook(flush)


class _FlushHook:
    """Closes the late nodes, and then flushes the standard streams."""

    def __init__(self, flush: Callable[[], object]) -> None:
        self._flush = flush

    def __call__(self) -> None:
        # `Process.start` flushes too. Only at the exit is the main thread marked as not alive.
        main = threading.main_thread()
        if threading.current_thread() is main and not main.is_alive():
            _close_late_nodes()
        self._flush()


def install_uvicorn_hook() -> None:
    """If uvicorn is serving, close the nodes before it ends the process with a signal.

    After its shutdown, uvicorn restores the previous signal handlers, and raises the signals that
    it has captured again. `SIGTERM` then skips `atexit`. The nodes cannot be closed in the ASGI
    lifespan instead. Django has none, and the program may go on using its nodes: it ends only if
    the restored handler is the default one.
    """
    # While uvicorn serves, the handler of `SIGTERM` is a bound method of its `Server`.
    server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    server_class = getattr(sys.modules.get("uvicorn"), "Server", None)  # None unless imported
    if server_class is None or not isinstance(server, server_class):
        return
    captured = private_attribute(
        server,
        "_captured_signals",
        of="uvicorn.Server",
        otherwise="SIGTERM may end this process without closing its nodes: unsent messages are "
        "lost, and peers see a crash, unless the application's lifespan closes the nodes",
    )
    if type(captured) is list:  # not replaced yet
        vars(server)["_captured_signals"] = _CapturedSignals(captured)


class _CapturedSignals(list[int]):
    """The signals that uvicorn has captured. uvicorn calls `reversed` just before raising them."""

    def __reversed__(self) -> Iterator[int]:
        if signal.SIG_DFL in map(signal.getsignal, self):  # that signal will end the process
            _close_all()
        install_uvicorn_hook()  # the restored handler may be that of another server
        return super().__reversed__()


def _install_job_hook() -> None:
    """In the process of an RQ job, close the nodes before RQ calls `os._exit`."""
    exit_now = vars(os)["_exit"]
    if is_in_job() and not isinstance(exit_now, _JobExit):
        vars(os)["_exit"] = _JobExit(exit_now)


class _JobExit:
    """Replaces `os._exit`: gives the nodes a moment to say goodbye, and then ends the process."""

    def __init__(self, exit_now: Callable[[int], NoReturn]) -> None:
        self._exit_now = exit_now

    def __call__(self, status: int) -> NoReturn:
        try:
            _stop_after_job()
        finally:
            self._exit_now(status)  # whatever was raised, such as a `TimeoutError`


def _stop_after_job() -> None:
    """Stop the nodes, and wait until they have ended, or raise `TimeoutError`."""
    detect_fork()
    until = monotonic() + JOB_EXIT_MAX_S
    nodes = list(_running)
    for node in nodes:
        # A node that waits for an unresponsive peer may say no goodbye. So end that wait early.
        node.status.limit_close(node.lookups.with_round_trips(JOB_FLUSH_MAX_S))
        node.on_process_exit()
    try:
        for node in nodes:
            run(wait_until(node.end_bell, node.stopped, timeout_s=until - monotonic()))
    finally:
        _report_last_losses()


def _forget_in_child() -> None:
    global _worker_hooks_installed  # noqa: PLW0603
    for node in list(_created):
        node.after_fork()  # a node that was started then raises `ForkedError`
    _running.clear()  # the parent closes its own nodes
    _loss_reporters.clear()
    _worker_hooks_installed = False


atexit.register(_ExitHook())
after_fork_in_child(_forget_in_child)
