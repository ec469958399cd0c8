"""Detects a peer that keeps reading, but stays far behind its messages.

The *lag* is the time that an entry spends in the outbox until it is acknowledged. One entry at a
time is timed. Its age would not do: a job may have waited for a free worker before.
"""

from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.buffers.outbox import Outbox

BEHIND_S: Final = 5.0
"""A peer with a longer lag is *behind*."""

LASTING_S: Final = 15.0
"""It is reported once it has been behind for this long, which a healthy peer is after no burst."""


class Lag:
    """The lag of one link, for as long as that has unacknowledged messages."""

    def __init__(self) -> None:
        # Not the entry itself, which would stay in memory after the outbox has dropped it.
        self._timed_serial: int | None = None
        self._timed_at = 0.0
        self._last_s = 0.0  # of the entry that was timed before
        self._report_at = inf
        self._is_reported = False

    def update(self, outbox: Outbox, now: float) -> float | None:
        """Measure again. Return the lag once, when the peer has stayed behind for `LASTING_S`."""
        serial = self._timed_serial
        if serial is None or all(x.serial != serial for x in outbox.unacknowledged()):
            self._last_s = 0.0 if serial is None else now - self._timed_at
            self._timed_serial = next((x.serial for x in outbox.newest_first() if x.messages), None)
            self._timed_at = now
        lag_s = max(self._last_s, now - self._timed_at)
        if lag_s <= BEHIND_S:
            self._report_at = inf
            self._is_reported = False
            return None
        self._report_at = min(self._report_at, now + LASTING_S)
        if now < self._report_at or self._is_reported:
            return None
        self._is_reported = True
        return lag_s
