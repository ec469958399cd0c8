"""How far the handshake on a link has come. A first connection takes about ten round trips:

    round trips   step
    0             DIALLED
    1             ACCEPTED    by the other host, which does that for a paused process too
    4.5           CONNECTED   ZMTP and CURVE are done, and this node sends its HELLO
    10            GREETED     the other node has dialled back, and its HELLO precedes its WELCOME

The distance is unknown until the end, so a wait counts from the latest step. Each step counts once:
a peer that keeps dropping the connection prolongs no wait. Times are those of `LocalClock`.
"""

from enum import IntEnum, auto


class Step(IntEnum):
    DIALLED = auto()
    ACCEPTED = auto()
    CONNECTED = auto()
    GREETED = auto()


class DialProgress:
    __slots__ = ("began_at", "connect_s", "step", "stepped_at")

    def __init__(self, now: float) -> None:
        self.began_at = now
        self.step = Step.DIALLED
        self.stepped_at = now
        self.connect_s = 0.0  # from DIALLED to CONNECTED

    def advance(self, step: Step, now: float) -> bool:
        """Record a completed step; return False if the link had come that far before."""
        if step <= self.step:
            return False
        if step is Step.CONNECTED:
            self.connect_s = now - self.began_at
        self.step = step
        self.stepped_at = now
        return True

    def handshake_s(self, limit_s: float) -> float:
        """Estimate the time of a whole first connection: each of the two nodes has to connect."""
        return min(2 * self.connect_s, limit_s)

    def is_under_way(self, now: float, limit_s: float) -> bool:
        """Return whether a process listens, and its answer may be late only by its distance."""
        if self.step is Step.ACCEPTED:
            return now < self.began_at + limit_s
        return now < self.stepped_at + self.handshake_s(limit_s)
