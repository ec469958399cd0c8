"""Error isolation in the I/O thread: an error costs one item of work, not the node.

The code that handles peers, resolvers and callbacks may have bugs or run out of memory. So each
item is attempted separately. A failed item is dropped, counted as `internal_errors` and logged with
its traceback, and the thread continues.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.reports.logs import log, log_fields

PAUSE_S: Final = 0.01
"""Sleep after a failure, so that a persistent one costs 100 attempts a second, not a whole core."""


class Failures:
    """Attempts the work of one node's I/O thread, and reports what failed."""

    def __init__(self, core: Core) -> None:
        self.just_failed = False  # the I/O thread then pauses, and clears this
        self._core = core
        self._unlogged: deque[tuple[str, int, Exception]] = deque()  # label, its count, error

    def attempt[**P](
        self, what: str, action: Callable[P, object], *args: P.args, **kwargs: P.kwargs
    ) -> bool:
        """Call `action`; return whether it succeeded. `what` labels it in counters and logs."""
        try:
            action(*args, **kwargs)
        except Exception as error:  # noqa: BLE001  (no error may end the thread)
            self.note(what, error)
            return False
        return True

    def note(self, what: str, error: Exception) -> None:
        """Count an error. `report` logs it, if the throttle allows that."""
        counters = self._core.counters
        counters["internal_errors"] += 1
        counters[f"internal_errors_{what}"] += 1
        self.just_failed = True
        if self._core.reporter.throttle.allows(f"internal_errors_{what}"):
            self._unlogged.append((what, counters[f"internal_errors_{what}"], error))

    def report(self) -> None:
        """Log the failures, and wake all waiters in case a failure lost a wake-up."""
        while self._unlogged:
            what, times, error = self._unlogged.popleft()
            text = "%s: internal error in %s, number %d; the node keeps running. Please report it"
            log.error(
                text,
                self._core.status.name,
                what,
                times,
                exc_info=error,
                extra=log_fields("internal_error", self._core.status.name),
            )
        self.attempt("wake", self._core.wake_all)
