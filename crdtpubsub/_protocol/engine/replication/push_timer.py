"""When the pending membership changes of one scope are pushed."""

from math import inf


class PushTimer:
    """A push is due after the pause that follows the last one, and after the changes' linger.

    Joins and leaves linger to share a frame with a later message or `subscribe`. The public fields
    are read on each join, so they are no properties. Only this class writes them.
    """

    __slots__ = ("_paused_until", "due_at", "joins_linger_until", "linger_s", "lingers_until")

    def __init__(self) -> None:
        self._paused_until = -inf
        self.restart(-inf, pause_s=0.0, linger_s=0.0)

    def restart(self, now: float, pause_s: float, linger_s: float) -> None:
        """Note a push. After a quiet time, one more may follow at once.

        Changes often come in pairs, such as a join and a leave. A timer for the second would cost
        more than its push.
        """
        was_quiet = now > self._paused_until + pause_s
        self.due_at = self._paused_until = now if was_quiet else now + pause_s
        self.lingers_until = -inf
        self.linger_s = linger_s
        self.joins_linger_until = now + linger_s

    def linger(self, until: float) -> None:
        self.lingers_until = until
        self.due_at = until if until > self._paused_until else self._paused_until  # noqa: FURB136
