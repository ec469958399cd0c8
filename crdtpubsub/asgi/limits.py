"""The resource limits of a connection."""

from __future__ import annotations

from dataclasses import dataclass, fields
from math import inf

from crdtpubsub.errors import ConfigError, short_repr


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one connection; `Channels` explains them."""

    frame_bytes_max: int
    topics_max: int
    idle_s: float
    events_per_s: float
    max_pending_bytes: int

    def __post_init__(self) -> None:
        for field in fields(self):
            limit: object = getattr(self, field.name)
            whole = field.type == "int"
            kinds = int if whole else int | float
            if isinstance(limit, bool) or not isinstance(limit, kinds) or not 0 < limit < inf:
                kind = "a whole number of at least 1" if whole else "a positive number"
                raise ConfigError(f"{field.name} must be {kind}, got {short_repr(limit)}")


class Pace:
    """The rate limiter of a connection. The events of one second may come at once."""

    __slots__ = ("_due_at", "_gap_s")

    def __init__(self, events_per_s: float) -> None:
        self._gap_s = 1 / events_per_s
        self._due_at = 0.0  # when the next event would come if they were spread evenly

    def delay_s(self, now: float) -> float:
        """Count an event; return how long to wait before the next one is read, or 0."""
        self._due_at = max(self._due_at, now) + self._gap_s
        early_s = self._due_at - now - max(1.0, self._gap_s)
        return early_s if early_s > 0 else 0.0
