"""The logger of the package, for all layers.

Applications configure `public_logger`, and the library logs through `log`, which passes its records
on. An application's handler may block or raise, and neither must stop a node's I/O thread. So:

    log > Log.log > _QueueingLogger.handle > public_logger              in most threads
                                           > a queue > public_logger    in a node's I/O thread

A log thread of that node (`_runtime/reports/logs.py`) sets up the queue, and empties it.
"""

import logging
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from crdtpubsub._util.text import escape

public_logger: Final = logging.getLogger("crdtpubsub")


def log_fields(kind: str, node_name: str | None) -> dict[str, str | None]:
    """Return the `extra` of a warning or error. `node_name` is None if it concerns no single node.

    The prefix matters: `logging` rejects a field that the application's record factory also sets.
    """
    if node_name is not None:
        node_name = escape(node_name)
    return {"crdtpubsub_kind": kind, "crdtpubsub_node": node_name}


def print_error() -> None:
    """Print the current exception of a handler, filter or record factory, as `logging` does."""
    if logging.raiseExceptions:
        with suppress(OSError, ValueError):  # stderr is closed
            traceback.print_exc()


class _LoggingState(threading.local):
    put: Callable[[logging.LogRecord], None] | None = None
    """Queues a record for the log thread of the node that runs in this thread."""


thread_state: Final = _LoggingState()


class _QueueingLogger(logging.Logger):
    """Makes records for the public logger, without taking a lock of `logging`."""

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        # The inherited method takes the global lock of `logging`. `dictConfig` holds that lock
        # while it creates a handler. If the handler starts a node, the I/O thread would block here.
        return level > self.manager.disable and level >= public_logger.getEffectiveLevel()

    def hasHandlers(self) -> bool:  # noqa: N802
        return public_logger.hasHandlers()

    def makeRecord(self, *args: Any, **kwargs: Any) -> logging.LogRecord:  # noqa: N802
        # The application may have given `public_logger` a class with its own `makeRecord`.
        return public_logger.makeRecord(*args, **kwargs)

    def handle(self, record: logging.LogRecord) -> None:
        if thread_state.put is None:
            public_logger.handle(record)
        else:
            thread_state.put(record)


class Log(logging.LoggerAdapter[logging.Logger]):
    """A logger that escapes unprintable characters, and survives exceptions from handlers.

    A record may quote a name from a peer or a user, in which a newline could forge another line.
    """

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        try:
            if not self.isEnabledFor(level):
                return
            text = str(msg) % args if args else str(msg)
            if not text.isprintable():
                msg = escape(text)
                args = ()
            if not self.hasHandlers():  # then `logging` prints only the text, without its source
                msg = f"crdtpubsub: {msg}"
            self.logger.log(level, msg, *args, stacklevel=2, **kwargs)
        except Exception, SystemExit:  # noqa: BLE001  (for example, from a closed event loop)
            print_error()


log: Final = Log(_QueueingLogger(public_logger.name))
