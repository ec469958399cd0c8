"""The resource limits of a connection."""

from dataclasses import dataclass, fields
from math import inf

from crdtpubsub.errors import ConfigError, short_repr


@dataclass(slots=True)
class Limits:
    """The limits of one connection; `Channels` explains them."""

    frame_bytes_max: int
    topics_max: int
    idle_s: float
    events_per_s: float
    max_pending_bytes: int
    bytes_per_s: float | None

    def __post_init__(self) -> None:
        for field in fields(self):
            limit: object = getattr(self, field.name)
            if limit is None and field.name == "bytes_per_s":
                continue
            is_integer = field.type is int
            types = int if is_integer else int | float
            if isinstance(limit, bool) or not isinstance(limit, types) or not 0 < limit < inf:
                rule = "an integer of at least 1" if is_integer else "a positive number"
                raise ConfigError(f"{field.name} must be {rule}, got {short_repr(limit)}")

    def cost_s(self, size_bytes: int, events: int = 1) -> float:
        """Return the seconds that a frame uses up at the stricter of the two rate limits.

        For example, at 100 events a second a short frame costs 0.01 s.
        """
        # By default, one second of a sender's frames fills only a small part of the send buffer
        # (`max_pending_bytes`) of each browser that receives them.
        bytes_per_s = self.bytes_per_s or max(self.max_pending_bytes / 16, self.frame_bytes_max * 4)
        return max(events / self.events_per_s, size_bytes / bytes_per_s)


class Bucket:
    """A token bucket whose tokens are seconds: it gains one a second, and holds `burst_s`."""

    __slots__ = ("_burst_s", "_full_at")

    def __init__(self, burst_s: float) -> None:
        self._burst_s = burst_s
        self._full_at = -inf  # when the bucket has regained all that was spent

    def debt_s(self, now: float) -> float:
        """Return the time until the bucket has tokens again; it is negative while it has some."""
        return self._full_at - self._burst_s - now

    def spend(self, now: float, cost_s: float) -> None:
        """Take tokens, even if there are not enough."""
        self._full_at = max(self._full_at, now) + cost_s
