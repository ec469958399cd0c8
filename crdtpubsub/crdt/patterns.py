"""The patterns that clients subscribe to, and which channels they match."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final


class Patterns:
    """All patterns of one scope. In a pattern `*` is any text, and nothing else is special."""

    CHANNELS_MAX: Final = 65_536

    SWEEP_MIN: Final = 64

    __slots__ = ("_in_use", "_matching", "_parts", "_sweep_at", "changed")

    def __init__(self, in_use: Callable[[str], bool] = lambda _pattern: True) -> None:
        """Each time the table has doubled, drop the patterns for which `in_use` is false."""
        self._in_use = in_use
        self._sweep_at = self.SWEEP_MIN
        self._parts: dict[str, list[str]] = {}
        self._matching: dict[str, list[str]] = {}  # cache: channel -> matching patterns
        self.changed: Callable[[], object] = lambda: None
        """Called when a client subscribes to a pattern or unsubscribes."""

    def __len__(self) -> int:
        return len(self._parts)

    def touch(self, pattern: str) -> None:
        """Record that a client subscribed to `pattern` or unsubscribed."""
        if pattern not in self._parts:
            if len(self._parts) >= self._sweep_at:
                self._parts = {p: parts for p, parts in self._parts.items() if self._in_use(p)}
                self._sweep_at = max(self.SWEEP_MIN, 2 * len(self._parts))
            self._parts[pattern] = pattern.split("*")
            self._matching.clear()
        self.changed()

    def forget(self, pattern: str) -> None:
        self._parts.pop(pattern, None)
        self._matching.clear()

    def matching(self, channel: str) -> list[str]:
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
