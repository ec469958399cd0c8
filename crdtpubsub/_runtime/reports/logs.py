"""The loggers of the package. They have no handler, so `logging` writes their warnings to stderr.

The rule: the I/O thread never runs the application's log handlers. It queues its records for a
`LogThread`, which runs them. One reason is that a handler may be slow. The other is a deadlock:

    1. An application thread logs, and so holds the lock of a handler.
    2. That handler, or a signal handler that interrupts it, calls the node and waits for it.
    3. The I/O thread logs, and waits for the same lock. So it never finishes that call.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from crdtpubsub._util import system
from crdtpubsub._util.concurrency.forks import after_fork_in_child
from crdtpubsub._util.concurrency.native import RLock, SimpleQueue, Thread, get_ident, thread
from crdtpubsub._util.logger import Log, log, log_fields, print_error, public_logger, thread_state
from crdtpubsub._util.system import monotonic

__all__ = ["Log", "log", "log_fields"]  # re-exported for the modules above

QUEUED_MAX: Final = 10_000
"""The most records that wait for the handlers. Further ones are dropped and counted."""

CLOSE_MAX_S: Final = 1.0
"""How long a closing node waits for the handlers. They get the remaining records afterwards."""

EXIT_MAX_S: Final = 10.0
"""How long an exiting process waits for the handlers. The remaining records are lost."""

FORK_MAX_S: Final = 1.0
"""How long a fork waits for a handler, which may itself be waiting for the forking thread."""

_threads: Final[set[Thread]] = set()
"""The running log threads. They are daemons, and may outlive their nodes."""

_handling = RLock()
"""A log thread holds this lock while it runs the handlers, and a fork waits for it. If a process
forked in the middle of a handler, the child would find the handler's file locked for ever."""


class LogThread:
    """Passes the records of one node to the handlers, in order. Starts with the first record."""

    def __init__(self, node_name: Callable[[], str]) -> None:
        self._node_name = node_name  # a node may add its port to its name when it binds
        self._records: SimpleQueue[logging.LogRecord | None] = SimpleQueue()
        self._thread: Thread | None = None
        self._dropped = 0

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Queue the records that the calling thread logs. On exit, end the log thread."""
        # `log` passes each record to this thread-local function, if set, instead of the handlers.
        thread_state.put = self.put
        try:
            yield
        finally:
            thread_state.put = None
            if self._thread is not None:
                self._records.put(None)
                self._thread.join(CLOSE_MAX_S)

    def is_current(self) -> bool:
        running = self._thread
        return running in _threads and running.ident == get_ident()

    def put(self, record: logging.LogRecord) -> None:
        if self._thread is None and not self._start():
            public_logger.handle(record)
        elif self._records.qsize() < QUEUED_MAX:
            self._records.put(record)
        else:
            self._dropped += 1

    def _start(self) -> bool:
        started = thread(lambda: self._run(started), f"crdtpubsub-{self._node_name()}-log")
        try:
            started.start()
        except RuntimeError:  # out of threads, or the interpreter is exiting
            return False
        self._thread = started
        _threads.add(started)
        return True

    def _run(self, itself: Thread) -> None:
        reported = 0
        for record in iter(self._records.get, None):  # `attached` queues None at the end
            with _handling:
                try:
                    public_logger.handle(record)
                    count = self._dropped - reported
                    if count:
                        reported += count
                        text = "%s: dropped %d log records: a handler is too slow"
                        log.warning(
                            text,
                            self._node_name(),
                            count,
                            extra=log_fields("log_records_dropped", self._node_name()),
                        )
                except BaseException:  # noqa: BLE001  (`gevent.Timeout` is no `Exception`)
                    print_error()
        _threads.discard(itself)


def wait_for_log_threads() -> None:
    """Wait until the handlers have the last records of the closed nodes."""
    until = monotonic() + EXIT_MAX_S
    for running in list(_threads):
        running.join(max(0.0, until - monotonic()))


def child_log(name: str) -> Log:
    """Return the logger of an integration. Its handlers run in the calling thread."""
    return Log(public_logger.getChild(name))


def pause_handlers() -> None:
    _handling.acquire(timeout=FORK_MAX_S)


def resume_handlers() -> None:
    with suppress(RuntimeError):  # the wait timed out
        _handling.release()


def _forget_in_child() -> None:
    global _handling  # noqa: PLW0603  (process-wide state)
    _handling = RLock()
    _threads.clear()


# The fork hook of `logging` takes a lock that a running handler may need in order to finish. So
# `pause_handlers` must run first. It does, because `before` hooks run in reverse order.
system.register_at_fork(before=pause_handlers, after_in_parent=resume_handlers)
after_fork_in_child(_forget_in_child)
