"""The patterns that clients subscribe to, and which channels they match."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

__all__ = ["Patterns"]


class Patterns:
    """All patterns of one scope. In a pattern `*` is any text, and nothing else is special."""

    CHANNELS_MAX: Final = 65_536

    __slots__ = ("_matching", "_parts", "changed")

    def __init__(self) -> None:
        self._parts: dict[str, list[str]] = {}
        self._matching: dict[str, list[str]] = {}  # cache: channel -> matching patterns
        self.changed: Callable[[], object] = lambda: None
        """Called when a client subscribes to a pattern or unsubscribes."""

    def __bool__(self) -> bool:
        return bool(self._parts)

    def touch(self, pattern: str) -> None:
        """Record that a client subscribed to `pattern` or unsubscribed."""
        if pattern not in self._parts:
            self._parts[pattern] = pattern.split("*")
            self._matching.clear()
        self.changed()

    def forget(self, pattern: str) -> None:
        """Drop a pattern without subscribers."""
        self._parts.pop(pattern, None)
        self._matching.clear()

    def matching(self, channel: str) -> list[str]:
        """Return the patterns that match `channel`."""
        found = self._matching.get(channel)
        if found is None:
            if len(self._matching) >= self.CHANNELS_MAX:
                self._matching.clear()
            found = self._matching[channel] = [
                pattern
                for pattern, parts in self._parts.items()
                if channel.startswith(parts[0]) and _matches(parts, channel)
            ]
        return found


def _matches(parts: list[str], channel: str) -> bool:
    """Return whether `channel` matches the pattern `"*".join(parts)`.

    A regular expression could backtrack almost endlessly on many `*`, and peers choose patterns.
    """
    first, last = parts[0], parts[-1]
    if len(parts) == 1:
        return channel == first
    at, end = len(first), len(channel) - len(last)
    if at > end or not (channel.startswith(first) and channel.endswith(last)):
        return False
    for part in parts[1:-1]:
        at = channel.find(part, at, end)
        if at < 0:
            return False
        at += len(part)
    return True
