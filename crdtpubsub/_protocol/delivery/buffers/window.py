"""Limits the data in flight on one link.

Data in ZeroMQ, TCP or the network delays every probe behind it, and a late probe makes a healthy
peer a suspect. So the window follows the time that the peer takes to acknowledge frames.

That time also has causes that a smaller window does not remove. `_Measurement` detects a steady
one, such as a longer route. The other is a *busy* peer, which waits for a CPU or for the GIL. A
slow line delivers frame by frame, and each frame is acknowledged by itself. A busy peer finds all
frames waiting, and acknowledges them together, so it needs a large window to keep up. It also
reports how long its *turns* take, from one read to the next, but misses a pause in its sleep.
"""

from math import inf
from typing import Final

from crdtpubsub._protocol.trips import WINDOW_MEASUREMENT_TRIPS

WINDOW_MIN_BYTES: Final = 32 * 1024
"""The initial send window, and the smallest lasting one. At 1 Mbit/s it delays the answer to a
probe by a third of a second. A receiver acknowledges after half this amount."""

LOSSY_WINDOW_BYTES: Final = 4 * 1024
"""The smallest window while frames are being resent."""

MEASURING_INTERVAL_S: Final = 2.0
"""Measurements start at multiples of this time. So the links of a node measure together, and do not
mistake each other's data on a shared slow line for a longer route."""

WAIT_LOW_S: Final = 0.1
WAIT_HIGH_S: Final = 0.25
"""Thresholds for the queueing delay, which is the round-trip time above the best one seen. The
window grows below the first and halves above the second (the idea of LEDBAT, RFC 6817)."""

USED_PARTS: Final = 8
"""The window grows only while at least 1 / `USED_PARTS` of it is in flight (RFC 7661). Light
traffic says nothing about a link's capacity. If it widened the window, a later burst could delay
probes for seconds."""

REMAINING_SHARE: Final = 0.85
"""A measurement counts if this share of the round trip remains. On a slow link about half does."""

BUSY_WAIT_LOW_S: Final = 1.0
BUSY_WAIT_HIGH_S: Final = 1.5
"""The same for a peer that only looks busy. They stay below the shortest suspicion of 2 s."""

BUSY_TURN_S: Final = 0.05
"""A node that needs this long between two reads reports that with each acknowledgement."""

TURNS_IN_ROUND_TRIP: Final = 2
"""A frame waits for the end of one turn, and is acknowledged at the end of the next."""

TURNS_MAX_S: Final = 4.0
"""The most delay that turns explain. A smaller window would not shorten them."""

COLLECTING_TURN_S: Final = 0.25
"""Small frames are collected for a peer with such turns. Any peer may delay an acknowledgement by
as much, so collecting would slow a quicker one down."""

BUSY_SHARE: Final = 0.6
"""A peer counts as busy if one acknowledgement covers this share of the data in flight. A single
frame has at most half of a full window."""

WHOLE_WINDOWS_FIRST: Final = 3
WHOLE_WINDOWS_AGAIN: Final = 20
"""Growing needs more proof, since a peer behind a slow line may pause too: it must acknowledge this
many whole windows in a row. The second number applies once a late window has arrived in parts."""


class _Measurement:
    """Finds out whether the round trip becomes shorter with half the window (as BBR's ProbeRTT).

    Delay that remains has another cause, such as a busy peer or a longer route.
    """

    __slots__ = ("_earlier_rtt_s", "_started_at", "best_rtt_s")

    def __init__(self, rtt_s: float, now: float) -> None:
        self.best_rtt_s = rtt_s
        self._earlier_rtt_s = rtt_s
        self._started_at = now

    def add_sample(self, rtt_s: float) -> None:
        self.best_rtt_s = min(self.best_rtt_s, rtt_s)

    def ends_with(self, sent_at: float) -> bool:
        """Whether a frame was sent after the earlier data of all links had left the line."""
        return sent_at >= self._started_at + WINDOW_MEASUREMENT_TRIPS * self.best_rtt_s

    def delay_remains(self) -> bool:
        return self.best_rtt_s >= REMAINING_SHARE * self._earlier_rtt_s


class SendWindow:
    """Adapts `bytes` between `WINDOW_MIN_BYTES` and `bytes_max`."""

    __slots__ = (
        "_best_rtt_s",
        "_delay_remained",
        "_measure_at",
        "_measured_at",
        "_measurement",
        "_peer_turn_s",
        "_shrink_at",
        "_turns_s",
        "_whole_windows_due",
        "bytes",
        "bytes_max",
        "collects",
    )

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = WINDOW_MIN_BYTES
        self._best_rtt_s = inf  # a measurement may raise it
        self.collects = False  # the peer is so busy that it should get few, full frames
        self._peer_turn_s = 0.0  # as reported with the next acknowledgement
        self._turns_s = 0.0  # the part of the latest round trip that turns explain
        self._shrink_at = -inf  # the window does not shrink again before this time
        self._measure_at = inf
        self._measured_at = -inf
        self._measurement: _Measurement | None = None
        self._delay_remained = False  # in the last measurement
        self._whole_windows_due = WHOLE_WINDOWS_FIRST

    def reset(self) -> None:
        """Start again on a new connection, which may take another path."""
        self.bytes = WINDOW_MIN_BYTES
        self.collects = False
        self._best_rtt_s = inf
        self._measure_at = inf
        self._measurement = None
        self._delay_remained = False
        self._whole_windows_due = WHOLE_WINDOWS_FIRST

    def on_resend(self) -> None:
        """Halve the window: while frames are lost, each resend repeats all that is in flight."""
        self.bytes = max(self.bytes // 2, LOSSY_WINDOW_BYTES)

    def on_peer_busy(self, turn_s: float) -> None:
        """Note that the next acknowledgement is late, because the peer has such long turns."""
        self._peer_turn_s = turn_s

    def on_acknowledged(self, own_turn_s: float) -> None:
        """Take the turns of both nodes into account for this acknowledgement."""
        self.collects = self._peer_turn_s >= COLLECTING_TURN_S
        turn_s = max(self._peer_turn_s, own_turn_s if own_turn_s >= BUSY_TURN_S else 0.0)
        self._turns_s = min(TURNS_IN_ROUND_TRIP * turn_s, TURNS_MAX_S)
        self._peer_turn_s = 0.0

    def adapt(self, released_bytes: int, in_flight_bytes: int, rtt_s: float, now: float) -> None:
        """Grow or shrink by the queueing delay, after the peer acknowledged `released_bytes`."""
        if self._best_rtt_s == inf:
            self._best_rtt_s = rtt_s
            return  # no baseline yet: on a slow link the first sample may be mostly queueing
        self._best_rtt_s = min(self._best_rtt_s, rtt_s)
        used_bytes = in_flight_bytes + released_bytes
        waited_s = rtt_s - self._best_rtt_s
        low_s = WAIT_LOW_S + self._turns_s
        high_s = WAIT_HIGH_S + self._turns_s
        if released_bytes >= BUSY_SHARE * used_bytes and released_bytes >= WINDOW_MIN_BYTES:
            high_s = max(high_s, BUSY_WAIT_HIGH_S)
        if used_bytes >= self.bytes and not in_flight_bytes:
            self._whole_windows_due -= 1
            if self._whole_windows_due <= 0:
                low_s = max(low_s, BUSY_WAIT_LOW_S)
        elif used_bytes >= self.bytes and waited_s >= WAIT_LOW_S:
            self._whole_windows_due = WHOLE_WINDOWS_AGAIN
        if self._measurement is not None:
            self._measurement.add_sample(rtt_s)
            if self._measurement.ends_with(sent_at=now - rtt_s):
                self._finish_measuring(self._measurement, used_bytes, now)
            return
        if rtt_s >= now - self._measured_at:
            return  # the frame met the short queue of the last measurement
        if waited_s < low_s:
            if USED_PARTS * used_bytes >= self.bytes:
                self.bytes = min(self.bytes + released_bytes, self.bytes_max)  # doubles in an RTT
        elif waited_s > high_s and now >= self._shrink_at:
            self.bytes = max(self.bytes // 2, WINDOW_MIN_BYTES)
            self._shrink_at = now + rtt_s  # frames already in flight will show the same delay
        if used_bytes >= self.bytes and waited_s >= low_s:
            self._measure_when_due(rtt_s, now)
        else:
            self._measure_at = inf

    def _measure_when_due(self, rtt_s: float, now: float) -> None:
        if self._measure_at == inf:
            self._measure_at = (now // MEASURING_INTERVAL_S + 1) * MEASURING_INTERVAL_S
        elif now >= self._measure_at:
            self.bytes //= 2
            self._measure_at = inf
            self._measurement = _Measurement(rtt_s, now)

    def _finish_measuring(self, measurement: _Measurement, used_bytes: int, now: float) -> None:
        is_full = used_bytes >= self.bytes  # or the peer may have delayed its acknowledgement
        delay_remains = is_full and measurement.delay_remains()
        if delay_remains and self._delay_remained:  # once may be chance: another link has started
            self._best_rtt_s = measurement.best_rtt_s
        self._delay_remained = delay_remains
        self.bytes *= 2
        self._measurement = None
        self._measured_at = now
