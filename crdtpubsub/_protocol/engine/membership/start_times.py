"""Compares the start of this node with that of a peer, by their wall clocks.

A new node keeps its first messages in a replay log. A peer that it finds later gets those that were
published since the peer started. The peer reports that time in the handshake, in a `ProcessInfo`.

The rule: clocks of two hosts may differ by `SKEW_S`. In doubt, the peer counts as the older one, so
that it gets too many of the logged messages rather than too few. For a peer that reports a start
5 s after that of this node:

    the peer                                       gets what was published from
    is on the same host                            5 s after this node's start
    is on another host                             3 s, which allows for `SKEW_S`
    is at a seed that had refused a connection     5 s, on any host
"""

from collections.abc import Callable
from math import inf
from typing import Final

from msgspec.structs import replace

from crdtpubsub._protocol.engine.membership.clock import LocalClock
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.wire.limits import STARTED_MS_MAX
from crdtpubsub._protocol.wire.messages import ProcessInfo

SKEW_S: Final = 2.0
"""The tolerance when the start times of two hosts are compared."""

ROUNDING_S: Final = 0.002
"""Start times are whole milliseconds, so the difference of two may be wrong by this much. It is
added to the start of a younger peer, so that rounding gives the peer no message from before its
start. The peer may then lack those of its first milliseconds, when it has no subscribers yet."""


class StartTimes:
    """Compares start times. `process` and `peer.process` are None if a node reports none."""

    def __init__(
        self, clock: LocalClock, process: ProcessInfo | None, wall_steps_ms: Callable[[], int]
    ) -> None:
        self.process = process
        self.started_at = clock.monotonic
        self._clock = clock
        self._wall_steps_ms = wall_steps_ms

    def by_present_clock(self, own: ProcessInfo | None) -> ProcessInfo | None:
        """Restate this node's start after the wall clock was set, so that peers can compare it."""
        if own is None or not (step_ms := self._wall_steps_ms()):
            return own
        return replace(own, started_ms=min(max(own.started_ms + step_ms, 0), STARTED_MS_MAX))

    def earliest_start(self, peer: KnownPeer, *, refused: bool) -> float:
        """Return the earliest monotonic time at which a peer may have started.

        The peer gets the logged messages from that time on, so -inf gives it the whole log.
        `refused` means that the peer is at a seed that has refused a connection of this node. So
        the peer is certainly the younger one, and gets no tolerance for clock skew.
        """
        mine = self.process
        theirs = peer.process
        if mine is None or theirs is None:
            # Nothing can be compared. A peer that is certainly younger counts as just started.
            return self._clock.monotonic if refused else -inf
        later_s = self._later_s(mine, theirs)
        tolerance_s = 0.0 if refused or theirs.host == mine.host else SKEW_S
        own_age_s = self._clock.monotonic - self.started_at
        if later_s > own_age_s + (ROUNDING_S if theirs.host == mine.host else SKEW_S):
            return -inf  # a start in the future shows that the clocks differ, and proves nothing
        earliest = self.started_at + later_s - tolerance_s
        return earliest + ROUNDING_S if later_s > 0 else earliest

    def ran_long_before(self, peer: KnownPeer) -> bool:
        """Return whether a peer started before this node, even if their clocks differ."""
        if self.process is None or peer.process is None:
            return False
        return self._later_s(self.process, peer.process) < -SKEW_S

    def _later_s(self, mine: ProcessInfo, theirs: ProcessInfo) -> float:
        # The peer may have read its clock before or after a step. Assume what makes it older.
        own_start_ms = mine.started_ms + max(self._wall_steps_ms(), 0)
        return (theirs.started_ms - own_start_ms) / 1000
