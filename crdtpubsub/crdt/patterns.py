"""The patterns that clients subscribe to, and which channels they match."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable
from typing import Final

# No name contains these control characters, so they can mark the two ends of a name.
_START: Final = "\x02"
_END: Final = "\x03"


class Patterns:
    """All patterns of one scope. In a pattern `*` is any text, and nothing else is special.

    Two indexes keep the cost independent of the number of patterns. Each pattern is filed under one
    of its literal parts, its *key*, and a channel is compared only with the patterns whose key it
    contains. The channels that were looked up are sorted by both ends, so that a changed pattern
    invalidates only those that begin, or end, as it does.
    """

    CHANNELS_MAX: Final = 65_536

    AFFECTED_MAX: Final = 1024
    """A pattern that may match more of the looked-up channels invalidates all of them."""

    SWEEP_MIN: Final = 64

    __slots__ = (
        "_backward",
        "_by_key",
        "_channels",
        "_forward",
        "_in_use",
        "_keys",
        "_shapes",
        "_sweep_at",
        "changed",
    )

    def __init__(self, in_use: Callable[[str], bool] = lambda _pattern: True) -> None:
        """Each time the table has doubled, drop the patterns for which `in_use` is false."""
        self._in_use = in_use
        self._sweep_at = self.SWEEP_MIN
        self._keys: dict[str, str] = {}  # by pattern
        self._by_key: dict[str, list[str]] = {}
        self._shapes: dict[tuple[str, int], None] = {}  # of the keys; see `_shape`
        self._channels: set[str] = set()  # passed to `matching`
        self._forward: list[str] = []  # the same, sorted
        self._backward: list[str] = []  # the same, each reversed, sorted
        self.changed: Callable[[Iterable[str] | None], object] = lambda _channels: None
        """Called with the channels whose subscribers may have changed; None means all."""

    def __len__(self) -> int:
        return len(self._keys)

    def touch(self, pattern: str) -> None:
        """Record that a client subscribed to `pattern` or unsubscribed."""
        parts = pattern.split("*")
        affected = self._affected(parts[0], parts[-1]) if self._keys else None
        if pattern not in self._keys:
            self._add(pattern)
        if affected is None:  # without patterns, callers have not looked up their channels
            self._invalidate_all()
        else:
            self.changed(affected)

    def forget(self, pattern: str) -> None:
        if (key := self._keys.pop(pattern, None)) is not None:
            self._by_key[key].remove(pattern)
            if not self._by_key[key]:
                del self._by_key[key]

    def matching(self, channel: str) -> list[str]:
        """Return the patterns that match `channel`. `changed` reports when to ask again."""
        if channel not in self._channels:
            if len(self._channels) >= self.CHANNELS_MAX:
                self._invalidate_all()
            insort(self._forward, channel)
            insort(self._backward, channel[::-1])
            self._channels.add(channel)
        text, keys = _START + channel + _END, list[str]()
        for anchor, length in self._shapes:
            if anchor:
                keys.append(text[:length] if anchor == _START else text[-length:])
            else:
                keys += [text[at : at + length] for at in range(1, len(text) - length)]
        return [
            pattern
            for key in dict.fromkeys(keys)
            for pattern in self._by_key.get(key, ())
            if _matches(pattern.split("*"), channel)
        ]

    def _add(self, pattern: str) -> None:
        """File the pattern under its rarest part; among equally rare ones, under the longest."""
        if len(self._keys) >= self._sweep_at:
            for unused in [known for known in self._keys if not self._in_use(known)]:
                self.forget(unused)
            self._shapes = dict.fromkeys(map(_shape, self._by_key))
            self._sweep_at = max(self.SWEEP_MIN, 2 * len(self._keys))
        parts = filter(None, (_START + pattern + _END).split("*"))
        key = min(parts, key=lambda part: (len(self._by_key.get(part, ())), -len(part)))
        self._shapes[_shape(key)] = None
        if pattern not in (patterns := self._by_key.setdefault(key, [])):  # after an interrupt
            patterns.append(pattern)
        self._keys[pattern] = key

    def _affected(self, prefix: str, suffix: str) -> list[str] | None:
        """Return the looked-up channels with this prefix, or suffix; None if both are common."""
        forward = _with_prefix(self._forward, prefix)
        backward = _with_prefix(self._backward, suffix[::-1])
        if min(len(forward), len(backward)) > self.AFFECTED_MAX:
            return None
        if len(forward) <= len(backward):
            return self._forward[forward.start : forward.stop]
        return [name[::-1] for name in self._backward[backward.start : backward.stop]]

    def _invalidate_all(self) -> None:
        self.changed(None)
        self._channels.clear()
        self._forward.clear()
        self._backward.clear()


def _shape(key: str) -> tuple[str, int]:
    """Return the end of a channel at which to look for `key`, or '' for anywhere, and its size."""
    return _START if key[0] == _START else _END if key[-1] == _END else "", len(key)


def _with_prefix(names: list[str], prefix: str) -> range:
    """Return the positions of the sorted names that begin with `prefix`."""
    first = bisect_left(names, prefix)
    return range(first, bisect_left(names, True, first, key=lambda x: not x.startswith(prefix)))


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
