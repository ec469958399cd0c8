"""Counts the messages that a node receives on each channel, for as long as an operator asks."""

from collections import Counter
from typing import Final

from crdtpubsub._protocol.wire.limits import STATS_ROWS_MAX
from crdtpubsub._protocol.wire.messages import ChannelTraffic
from crdtpubsub.names import STREAMS_SCOPE

CHANNELS_MAX: Final = 1024
"""The most channels in a window. Beyond it, the quieter half is forgotten (lossy counting)."""

WINDOW_MIN_S: Final = 0.5
"""A read begins a new window if the current one is at least this old."""


class _Window:
    def __init__(self, now: float) -> None:
        self.began_at = now
        self.messages: Counter[tuple[str, str]] = Counter()  # by scope and channel
        self.bytes: Counter[tuple[str, str]] = Counter()


class TrafficMeter:
    """Counts messages by channel in two consecutive time windows. Requires the lock.

    A read returns the sum of both windows, and resets no count that is less than `WINDOW_MIN_S`
    old. So several tools can read at any times, and each gets recent rates.
    """

    def __init__(self, now: float) -> None:
        self.until = now  # when the meter is dropped, unless an operator asks again
        self._previous = _Window(now)
        self._current = _Window(now)

    def count(self, scope: str, channel: str, messages: int, size_bytes: int) -> None:
        # The resumable streams have many channels with random names, which would displace the
        # other channels. So count them as one.
        if scope == STREAMS_SCOPE:
            channel = "all streams"
        window = self._current
        key = (scope, channel)
        if key not in window.messages and len(window.messages) >= CHANNELS_MAX:
            window.messages = Counter(dict(window.messages.most_common(CHANNELS_MAX // 2)))
            window.bytes = Counter({kept: window.bytes[kept] for kept in window.messages})
        window.messages[key] += messages
        window.bytes[key] += size_bytes

    def read(self, now: float) -> tuple[float, tuple[ChannelTraffic, ...]]:
        """Return the seconds that were counted, and the channels with the most messages in them."""
        if now - self._current.began_at >= WINDOW_MIN_S:
            fresh = _Window(now)  # first, so that no interrupt comes between the two stores
            self._previous = self._current
            self._current = fresh
        previous = self._previous
        current = self._current
        busiest = (previous.messages + current.messages).most_common(STATS_ROWS_MAX)
        rows = []
        for (scope, channel), messages in busiest:
            size_bytes = previous.bytes[scope, channel] + current.bytes[scope, channel]
            rows.append((scope, channel, messages, size_bytes))
        return now - previous.began_at, tuple(rows)
