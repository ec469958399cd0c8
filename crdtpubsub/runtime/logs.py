"""The node's logger, which keeps the application's log handlers off the I/O thread.

A handler may be slow. Its lock may also belong to a thread that waits for the node: a handler that
publishes, or one that a signal has interrupted. An I/O thread that waited for that lock would hang.
"""

from __future__ import annotations

import logging
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from crdtpubsub.native import SimpleQueue, Thread, thread

__all__ = ["log", "log_thread"]

QUEUED_MAX: Final = 10_000
"""The most records that wait for the handlers. Further ones are dropped and counted."""

FLUSH_MAX_S: Final = 1.0
"""How long a closing node waits for the handlers. They get the remaining records afterwards."""

_public: Final = logging.getLogger("crdtpubsub")
_public.addHandler(logging.NullHandler())  # an application that configures no logging sees none


@contextmanager
def _errors_printed() -> Iterator[None]:
    """Print an exception of a handler, filter or record factory, as `logging` does."""
    try:
        yield
    except (Exception, SystemExit):  # noqa: BLE001  (for example, from a closed event loop)
        if logging.raiseExceptions:
            with suppress(OSError, ValueError):  # stderr is closed
                traceback.print_exc()


class _LogThread:
    """Passes the records of one node to the handlers, in order. Starts with the first record."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._records: SimpleQueue[logging.LogRecord | None] = SimpleQueue()
        self._thread: Thread | None = None
        self._dropped = 0

    def put(self, record: logging.LogRecord) -> None:
        if self._thread is None and not self._start():
            _public.handle(record)
        elif self._records.qsize() < QUEUED_MAX:
            self._records.put(record)
        else:
            self._dropped += 1

    def close(self) -> None:
        if self._thread is not None:
            self._records.put(None)
            self._thread.join(FLUSH_MAX_S)

    def _start(self) -> bool:
        started = thread(self._run, f"crdtpubsub-{self._name}-log")
        try:
            started.start()
        except RuntimeError:  # out of threads, or the interpreter is exiting
            return False
        self._thread = started
        return True

    def _run(self) -> None:
        reported = 0
        for record in iter(self._records.get, None):
            with _errors_printed():
                _public.handle(record)
            if count := self._dropped - reported:
                reported += count
                log.warning("%s: dropped %d log records: a handler is too slow", self._name, count)


class _ThreadState(threading.local):
    log_thread: _LogThread | None = None


_state: Final = _ThreadState()


@contextmanager
def log_thread(name: str) -> Iterator[None]:
    """Let another thread handle the records that the calling thread passes to `log`."""
    _state.log_thread = opened = _LogThread(name)
    try:
        yield
    finally:
        _state.log_thread = None
        opened.close()


class _QueueingLogger(logging.Logger):
    """Makes records for the public logger, without taking a lock of `logging`."""

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        # The original takes the lock that `dictConfig` holds while a new handler starts a node.
        return level > self.manager.disable and level >= _public.getEffectiveLevel()

    def handle(self, record: logging.LogRecord) -> None:
        if _state.log_thread is None:
            _public.handle(record)
        else:
            _state.log_thread.put(record)


class _SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger that survives exceptions from the application's code."""

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        with _errors_printed():
            super().log(level, msg, *args, stacklevel=2, **kwargs)


log: Final = _SafeLogger(_QueueingLogger(_public.name))
