"""Counts the admissions of peers, and tells whether the cluster is growing quickly."""

from collections import deque
from math import inf

from crdtpubsub._protocol.engine.membership.clock import LocalClock

FORMING_S = 1.0
FORMING_PEERS = 4
"""The cluster is growing while this node admits at least `FORMING_PEERS` peers in `FORMING_S`."""
FORMING_DELAY_MAX_S = 5.0
"""The longest time that `postpones` delays any work, because a cluster may never stop growing."""


class Growth:
    """The admissions of this node, and the times of the latest ones."""

    def __init__(self, clock: LocalClock) -> None:
        self.admissions = 0
        self._admitted_at = deque([-inf] * FORMING_PEERS, maxlen=FORMING_PEERS)
        self._clock = clock

    def count_admission(self) -> int:
        """Return the number of a new peer, counted from 1."""
        self.admissions += 1
        return self.admissions

    def on_direct_admission(self, now: float) -> None:
        self._admitted_at.append(now)

    @property
    def is_fast(self) -> bool:
        return self._clock.now - self._admitted_at[0] < FORMING_S

    def postpones(self, due_at: float) -> bool:
        """Return whether a digest or an indirect probe that was due at `due_at` has to wait.

        While many nodes start, their member sets differ and they answer dials late. That would
        cause many digests and indirect probes, which take the CPU time that the handshakes need.
        """
        return self.is_fast and self._clock.now - due_at < FORMING_DELAY_MAX_S
