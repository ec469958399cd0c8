"""Logs the errors in a broker's event loop that `BrokerSession` does not report."""

import traceback
from functools import cache
from typing import Any, Final

from crdtpubsub._util.logger import log, log_fields

_CONNECTION_ERROR_PACKAGES: Final = ("redis.", "nats.", "crdtpubsub._transport.broker.")


def log_loop_error(_loop: object, context: dict[str, Any]) -> None:
    """Log the exception of a callback, or of a task that nobody awaits."""
    if (error := context.get("exception")) is None:
        return  # a pending task was destroyed, as in the child of a fork
    if "future" in context and _is_connection_error(error):
        return  # a lost connection fails several tasks, and `BrokerSession` reports the first error
    frames = traceback.extract_tb(error.__traceback__)[-3:]
    places = ", ".join([f"{frame.filename}:{frame.lineno}" for frame in frames])
    _log_once(type(error).__name__, places)  # not its text, which may quote a password


def _is_connection_error(error: BaseException) -> bool:
    module = type(error).__module__
    return isinstance(error, OSError) or module.startswith(_CONNECTION_ERROR_PACKAGES)


@cache
def _log_once(kind: str, places: str) -> None:
    log.error(
        "unexpected %s in the connection to a broker, at %s",
        kind,
        places or "no known line",
        extra=log_fields("internal_error", None),
    )
