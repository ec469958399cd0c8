"""Limits how many member lists a node awaits from one owner at a time.

After a pause, a node needs all its lists again. An owner takes seconds to answer 20,000 requests,
and each unanswered request is repeated twice a second. Without a limit, the repetitions would
arrive faster than the owner can answer.
"""

from collections import OrderedDict
from typing import Final

REQUESTS_MAX: Final = 256


class RequestWindow:
    """The channels whose lists were requested from one owner, and those that wait for a place."""

    def __init__(self) -> None:
        self._requested: set[str] = set()
        self._waiting: OrderedDict[str, None] = OrderedDict()

    def admit(self, channel: str) -> bool:
        """Return whether the channel's request may be sent. If not, queue the channel."""
        if channel in self._requested or len(self._requested) < REQUESTS_MAX:
            self._requested.add(channel)
            return True
        self._waiting[channel] = None
        return False

    def release(self, channel: str) -> str | None:
        """Remove a channel; return the waiting channel that gets its place, if any."""
        self._waiting.pop(channel, None)
        self._requested.discard(channel)
        if not self._waiting or len(self._requested) >= REQUESTS_MAX:
            return None
        admitted, _ = self._waiting.popitem(last=False)
        self._requested.add(admitted)
        return admitted
