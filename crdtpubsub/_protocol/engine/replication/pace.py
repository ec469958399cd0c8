"""How busy the cluster is with subscriptions, and how a node spaces its changes in return.

In a *round*, a node asks all peers to acknowledge its new subscribers: see `join_acks.py`. Each
round costs every node a question and an answer. So while the peers send many rounds, a node sends
its own less often, and each covers more joins. `Pace` measures two signs of load:

    the rate     how many rounds a second the peers send to this node
    the delay    how long the peers take to answer the rounds of this node, beyond their distance

For example, with 45 peers that answer promptly:

    rate    pause between two rounds    a leave waits for other changes
    5       none                        no
    20      none                        0.5 s
    150     0.075 s                     0.5 s
    200     0.15 s                      0.5 s

A leave waits so that it can share a frame with the next round or message.
"""

from math import exp, inf, log
from typing import Final

ROUNDS_PER_S: Final = 300
"""In a busy cluster, each node pauses for `peers / ROUNDS_PER_S` seconds between its rounds. So all
peers together send a node about this many rounds a second, each of which costs it a millisecond.
The pause grows from 0 at a third of this rate to its full length at two thirds."""

PIPED_ROUNDS_PER_S: Final = 90
"""Replaces `ROUNDS_PER_S` on a node with pipes. It shares its cores with its peers, whose rounds
get no answers, so no delay slows them down."""

BUSY_PER_S: Final = 30
"""From this rate on, even the delay of a prompt answer spaces the rounds."""

INTERVAL_MAX_S: Final = 1.0
"""The longest pause between two rounds."""

LATENCY_FACTOR: Final = 4
"""Overloaded peers answer late. The pause is at least this many times their mean delay."""

LEAVES_BUSY_PER_S: Final = 8
"""Below this rate the cluster is *calm*, and `Pace` delays neither rounds nor leaves."""

LEAVE_DELAY_S: Final = 0.5
"""Unless the cluster is calm, a leave waits this long for a round or a message to travel with."""

PROMPT_S: Final = 0.05
"""An answer within this time is no sign of load."""

PATIENCE_FACTOR: Final = 16
"""A round stops waiting for a peer that sends nothing for a while. Under load it waits longer, by
this factor times the sum of the pause and of the longest recent delay beyond `PROMPT_S`."""

PUNCTUAL_S: Final = 0.003
LATENESS_FACTOR: Final = 64
"""Rounds through pipes have no answers, so late timers are their sign of overload. They pause for
this factor times the mean lateness beyond `PUNCTUAL_S`."""

_LATENESS_MAX_S: Final = 0.05
_LATENESS_WEIGHT: Final = 1 / 8

_RATE_MEMORY_S: Final = 0.5
_DELAY_MEMORY_S: Final = 1.0
"""The time constants with which the rate and the delays decay."""

_ANSWER_WEIGHT_MIN: Final = 1 / 16
"""The least weight of one answer in the mean delay, so that a burst of answers moves it too."""


class Pace:
    """Times are monotonic. All measures decay, so they are back to normal seconds after a rush."""

    __slots__ = (
        "_answered_at",
        "_asked_at",
        "_asked_per_s",
        "_longest_delay_s",
        "_mean_delay_s",
        "_mean_lateness_s",
        "_rounds_per_s",
        "calm_at",
    )

    def __init__(self) -> None:
        self.calm_at = -inf  # the cluster is calm after this time, unless more rounds arrive
        # The rate, as it was when the latest round of a peer arrived.
        self._asked_at = 0.0
        self._asked_per_s = 0.0
        # The delays, as they were when the latest answer arrived.
        self._answered_at = 0.0
        self._mean_delay_s = 0.0
        self._longest_delay_s = 0.0
        self._mean_lateness_s = 0.0
        self._rounds_per_s = ROUNDS_PER_S

    def on_pipe_proved(self) -> None:
        self._rounds_per_s = PIPED_ROUNDS_PER_S

    def on_timer(self, late_s: float) -> None:
        lateness_s = min(late_s, _LATENESS_MAX_S)  # one long pause is no overload
        self._mean_lateness_s += (lateness_s - self._mean_lateness_s) * _LATENESS_WEIGHT

    def on_asked(self, now: float) -> None:
        """Count a round of a peer."""
        # An exponential moving average: with this step, a steady rate converges to its true value.
        self._asked_per_s = self._rate(now) + 1 / _RATE_MEMORY_S
        self._asked_at = now
        # This is the time at which `_rate` has decayed to `LEAVES_BUSY_PER_S`.
        self.calm_at = now + _RATE_MEMORY_S * log(self._asked_per_s / LEAVES_BUSY_PER_S)

    def on_answered(self, delay_s: float, now: float) -> None:
        """Record how much longer than its round trip a peer took to answer this node's round."""
        decay = self._delay_decay(now)
        self._answered_at = now
        self._longest_delay_s = max(delay_s, self._longest_delay_s * decay)
        # The older the stored mean is, the more the new answer counts.
        weight = max(1 - decay, _ANSWER_WEIGHT_MIN)
        self._mean_delay_s += (delay_s - self._mean_delay_s) * weight

    def _rate(self, now: float) -> float:
        if not self._asked_per_s:
            return 0.0
        return self._asked_per_s * exp((self._asked_at - now) / _RATE_MEMORY_S)

    def _delay_decay(self, now: float) -> float:
        """Return the factor, from 1 down to 0, by which the stored delays have decayed."""
        return exp(min(self._answered_at - now, 0.0) / _DELAY_MEMORY_S)

    def interval_s(self, peers: int, now: float) -> float:
        """Return the pause between two rounds of this node: 0 while its peers send few.

        It is the longer of two pauses: one for the rate, and one for the delay. A caller passes 0
        `peers` to ignore the rate.
        """
        if now > self.calm_at:
            return 0.0
        rate = self._rate(now)
        busy_share = min(3 * rate / self._rounds_per_s - 1, 1.0)
        pause_for_rate_s = peers / self._rounds_per_s * busy_share  # negative at a low rate
        delay_s = self._mean_delay_s * self._delay_decay(now)
        if rate < BUSY_PER_S or not peers:
            # Rounds are rare, so only the delay beyond that of a prompt answer counts.
            delay_s -= PROMPT_S
        return min(max(pause_for_rate_s, LATENCY_FACTOR * delay_s, 0.0), INTERVAL_MAX_S)

    def piped_interval_s(self, peers: int, now: float) -> float:
        """Return the pause between two rounds that ask no peer: 0 unless the host is overloaded."""
        excess_s = self._mean_lateness_s - PUNCTUAL_S
        return min(LATENESS_FACTOR * excess_s, self.interval_s(peers, now)) if excess_s > 0 else 0.0

    def leave_delay_s(self, peers: int, now: float) -> float:
        """Return for how long a leave may wait for a round or a message to travel with."""
        if now > self.calm_at:
            return 0.0
        return max(LEAVE_DELAY_S, 2 * self.interval_s(peers, now))

    def extra_patience_s(self, peers: int, now: float) -> float:
        """Return how much longer than in a calm cluster a healthy peer may send nothing."""
        excess_delay_s = max(self._longest_delay_s * self._delay_decay(now) - PROMPT_S, 0.0)
        return PATIENCE_FACTOR * (self.interval_s(peers, now) + excess_delay_s)
