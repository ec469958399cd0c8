"""Quick redials of a new link, for nodes that start together and are not listening yet.

ZeroMQ redials after 100 to 200 ms. With half that interval it would also try a wrong secret twice
before the failure is reported. This module therefore redials refused links itself, briefly.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from crdtpubsub.transport.link import Link

__all__ = ["EarlyDials"]

WAIT_S: Final = 0.01
LATE_S: Final = 0.05
"""A redial that is overdue by this much is skipped, because ZeroMQ may be about to dial."""


class EarlyDials:
    """The schedule of quick redials. Reads no clock."""

    def __init__(self) -> None:
        self._due: deque[tuple[float, Link]] = deque()  # earliest first

    def __bool__(self) -> bool:
        """Return whether a redial is scheduled."""
        return bool(self._due)

    def refused(self, link: Link, now_s: float) -> None:
        """Schedule a redial of a refused link, if the link is still new."""
        if now_s < link.eager_until_s:
            self._due.append((now_s + WAIT_S, link))

    def timeout_s(self, limit_s: float | None, now_s: float) -> float | None:
        """Return the shorter of `limit_s` and the time to the next dial."""
        if not self._due:
            return limit_s
        left_s = max(0.0, self._due[0][0] - now_s)
        return left_s if limit_s is None else min(limit_s, left_s)

    def dial(self, now_s: float) -> None:
        """Redial the links that are due."""
        while self._due and self._due[0][0] <= now_s:
            due_s, link = self._due.popleft()
            eager = link.eager_until_s > 0.0 and now_s - due_s < LATE_S
            if eager and link.dialled and not link.connected:
                link.dial_again()
