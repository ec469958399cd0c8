"""The clock of the failure detector: it counts only the time in which this node could listen.

A node that was paused, or that is behind with its input, cannot know whether a peer has answered.
So every timeout of `membership/` runs on this clock, which

- stops while a tick is overdue, and
- runs slower while there are signs of overload. The slowdown is Lifeguard's local health
  multiplier (Dadgar, Phillips, Currey, arXiv:1707.00788, section IV-A).

An overloaded node therefore waits longer for answers, and sends fewer probes and greetings.

A *tick* is a timer event of the engine. To notice a pause of the process, the clock always has one
tick scheduled, the *pulse*, and measures how late it is:

    monotonic   local
    10.0        10.0    a tick; the next pulse is due at 10.5
    10.6        10.6    the process is paused, and the pulse is `LATE_S` overdue: the clock stops
    15.0        10.6    the tick arrives: the clock runs again, 4.4 s behind, and at half speed

At each tick, the engine calls these methods in this order:

    take_pause    reports the pause, if any, and notes that the next frames may have waited unread
    tick          restarts the clock, and adjusts its speed
    expect_tick   schedules the next pulse

The clock is *stopped* while the pulse is overdue. Apart from that, the engine can *halt* it: a node
that reaches its peers only through a broker cannot listen while it lacks that broker.
"""

from collections import deque
from math import inf
from typing import Final

PULSE_S: Final = 0.5
"""The longest interval between two pulses."""
LATE_S: Final = 0.1
"""A pulse that is later than this stops the clock, and is a sign of overload."""
BACKLOG_S: Final = 2.0
"""Frames that arrived during a pause are read within this time after it."""
SLOWDOWN_MAX: Final = 8
RECOVERY_S: Final = 1.0
"""The slowdown falls by one each time that this interval passes without a sign of overload."""
DELAYS_KEPT: Final = 4
"""The number of recent pulses whose longest delay `delay_s` reports to operators."""


class LocalClock:
    """Maps the driver's monotonic time to local time. On a healthy node both advance alike."""

    def __init__(self, monotonic: float) -> None:
        self.monotonic = monotonic  # of the current event; the engine sets it
        self.slowdown = 1  # monotonic seconds for each local second
        self.halted = False
        self.pulse_at = monotonic  # when the next pulse is due
        self._ticked_at = monotonic
        self._behind_s = 0.0  # monotonic minus local time, at the last tick
        self.stops_at = inf  # monotonic: the clock stops then, unless the pulse has arrived
        # Frames pile up unread during a pause, and that wait counts towards their messages' age.
        self.backlog_until = -inf  # monotonic: a frame that is read before then may have waited
        self.paused_s = 0.0  # the longest that such a frame can have waited
        self._pause_taken_at = -inf  # `take_pause` has reported the time before this
        self._overload_signs = 0  # since the last tick
        self._recovers_at = inf  # monotonic: when the slowdown falls by one
        self._delays_s = deque([0.0], maxlen=DELAYS_KEPT)

    @property
    def now(self) -> float:
        """The local time."""
        if self.halted:
            return self._ticked_at - self._behind_s
        until = min(self.monotonic, self.stops_at)
        # Since the last tick, the clock has counted only 1 / slowdown of the time.
        uncounted_s = (until - self._ticked_at) * (1 - 1 / self.slowdown)
        return until - self._behind_s - uncounted_s

    @property
    def behind_s(self) -> float:
        """The total time that this clock has not counted."""
        return self.monotonic - self.now

    @property
    def stopped(self) -> bool:
        """Whether the pulse is more than `LATE_S` overdue."""
        return self.monotonic > self.stops_at

    @property
    def recent_pause_s(self) -> float:
        """The length of a pause that is just over, whether or not a tick has noticed it."""
        noticed_s = self.paused_s if self.monotonic < self.backlog_until else 0.0
        unnoticed_s = self.monotonic - self.stops_at  # negative unless a tick is overdue
        return max(noticed_s, unnoticed_s)

    def delay_s(self, monotonic: float) -> float:
        """Return the longest delay of the recent pulses, and of one that is overdue."""
        return max(monotonic - self.pulse_at, *self._delays_s)

    def take_pause(self) -> float:
        """Return for how long the clock has been stopped since the last call; record that pause.

        After a pause, a frame may arrive before the tick. The engine then calls this for the frame.
        """
        since = max(self.stops_at, self._pause_taken_at)
        if self.monotonic <= since:
            return 0.0
        stopped_s = self.monotonic - since
        self._pause_taken_at = self.monotonic
        # A frame may have waited longer than `stopped_s`, for two reasons. The clock stops up to
        # `PULSE_S + LATE_S` after a pause begins. And the frame may be left from an earlier pause.
        earlier_s = self.paused_s if since < self.backlog_until else 0.0
        self.paused_s = max(earlier_s, PULSE_S + LATE_S) + stopped_s
        self.backlog_until = self.monotonic + BACKLOG_S
        return stopped_s

    def to_monotonic(self, local: float) -> float:
        """Return when the clock will show `local`, if no tick is late."""
        if self.halted:
            return inf
        at = local + self._behind_s  # the result at full speed
        if at <= self._ticked_at:
            return at
        # Each local second after the last tick takes `slowdown - 1` additional seconds.
        return at + (at - self._ticked_at) * (self.slowdown - 1)

    def set_halted(self, *, halted: bool) -> None:
        if halted != self.halted:
            self.tick()  # account for the time so far under the old setting
            self.halted = halted

    def record_overload(self) -> None:
        """Record a sign of overload. The clock slows down from the next tick on."""
        self._overload_signs += 1

    def tick(self) -> float:
        """Adjust the speed, and restart the clock. Return for how long it had stopped."""
        now = self.monotonic
        stopped_s = max(0.0, now - self.stops_at)
        self._behind_s = self.behind_s
        self._ticked_at = now
        # `_behind_s` includes the stop. A `stops_at` in the past would subtract that time again.
        self.stops_at = max(self.stops_at, now)
        signs = self._overload_signs
        if stopped_s > 0:
            signs += 1
        if signs:
            self.slowdown = min(self.slowdown + signs, SLOWDOWN_MAX)
            self._overload_signs = 0
            self._recovers_at = now + RECOVERY_S
        while self.slowdown > 1 and now >= self._recovers_at:
            self.slowdown -= 1
            self._recovers_at += RECOVERY_S
        return stopped_s

    def expect_tick(self, local: float) -> None:
        """If the pulse has arrived, schedule the next one, at most `PULSE_S` ahead.

        `local` is the local time of a tick that the caller needs anyway. If that tick is soon
        enough, it serves as the pulse, which saves a wake-up.
        """
        if self.monotonic >= self.pulse_at:
            # The first pulse was due when the node was created, maybe long before it started. So
            # its delay is not recorded.
            is_first_pulse = self.stops_at == inf
            if not is_first_pulse:
                self._delays_s.append(self.monotonic - self.pulse_at)
            self.pulse_at = min(self.to_monotonic(local), self.monotonic + PULSE_S)
            self.stops_at = self.pulse_at + LATE_S
