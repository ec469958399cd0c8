"""How busy the cluster is with subscriptions, and how a node spaces its changes in return.

Each round costs every node a question and an answer. So while the peers send many, a node sends its
own less often, and each covers more joins: batches grow with the load, and frames have a bound.
"""

from __future__ import annotations

from math import exp, inf, log
from typing import Final

ROUNDS_PER_S: Final = 90
"""In a busy cluster, each node answers at most this many rounds a second, or one for each peer."""

BUSY_PER_S: Final = 30
"""Spacing begins when the peers send this many rounds a second, and is complete at twice that."""

INTERVAL_MAX_S: Final = 1.0
LATENCY_FACTOR: Final = 4
"""On full cores the answers get late. The interval is at least this many times their mean delay."""

LEAVES_BUSY_PER_S: Final = 8
LEAVE_DELAY_S: Final = 0.5
"""From this rate on, a leave waits this long for a round or a message to travel with."""

PROMPT_S: Final = 0.05
PATIENCE_FACTOR: Final = 16
"""Patience grows by this multiple of the interval plus the answers' delay above `PROMPT_S`."""

_RATE_MEMORY_S: Final = 0.5
_DELAY_MEMORY_S: Final = 1.0


class Pace:
    """Times are monotonic. All measures decay, so they are back to normal seconds after a rush."""

    __slots__ = ("_answered_at", "_asked_at", "_asked_per_s", "_longest_s", "_mean_s", "calm_at")

    def __init__(self) -> None:
        self.calm_at = -inf  # from then on the rate is below `LEAVES_BUSY_PER_S`
        self._asked_per_s = self._asked_at = 0.0
        self._mean_s = self._longest_s = self._answered_at = 0.0  # of the answers' delays

    def on_asked(self, now: float) -> None:
        self._asked_per_s, self._asked_at = self._rate(now) + 1 / _RATE_MEMORY_S, now
        self.calm_at = now + _RATE_MEMORY_S * log(self._asked_per_s / LEAVES_BUSY_PER_S)

    def on_answered(self, delay_s: float, now: float) -> None:
        decay, self._answered_at = self._decay(now), now
        self._longest_s = max(delay_s, self._longest_s * decay)
        self._mean_s += (delay_s - self._mean_s) * max(1 - decay, 1 / 16)

    def _rate(self, now: float) -> float:
        return self._asked_per_s and self._asked_per_s * exp(
            (self._asked_at - now) / _RATE_MEMORY_S
        )

    def _decay(self, now: float) -> float:
        return exp(min(self._answered_at - now, 0.0) / _DELAY_MEMORY_S)

    def interval_s(self, peers: int, now: float) -> float:
        """Return the pause between two rounds of this node: 0 while its peers send few.

        With 0 `peers`, only late answers cause a pause.
        """
        if now > self.calm_at:
            return 0.0
        rate = self._rate(now)
        spaced_s = peers / ROUNDS_PER_S * min(rate / BUSY_PER_S - 1, 1.0)
        late_s = self._mean_s * self._decay(now)
        if rate < BUSY_PER_S or not peers:
            late_s -= PROMPT_S
        return min(max(spaced_s, LATENCY_FACTOR * late_s, 0.0), INTERVAL_MAX_S)

    def leave_delay_s(self, peers: int, now: float) -> float:
        if now > self.calm_at:
            return 0.0
        return max(LEAVE_DELAY_S, 2 * self.interval_s(peers, now))

    def extra_patience_s(self, peers: int, now: float) -> float:
        """Return how much longer than in a calm cluster a healthy peer may be silent."""
        late_s = max(self._longest_s * self._decay(now) - PROMPT_S, 0.0)
        return PATIENCE_FACTOR * (self.interval_s(peers, now) + late_s)
