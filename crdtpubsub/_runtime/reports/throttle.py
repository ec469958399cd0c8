"""The rate limit of all log records that can repeat."""

from collections.abc import Hashable
from typing import Final

from crdtpubsub._util.system import monotonic

REPEAT_S: Final = 60.0
"""The shortest interval between two records of one kind about one subject."""

SUBJECTS_MAX: Final = 10
"""The most subjects of one kind within `REPEAT_S`: a node can have 100,000 slow clients."""


class Throttle:
    """Decides whether to log. Takes no lock: threads that race may both be allowed."""

    def __init__(self, subjects_max: int = SUBJECTS_MAX) -> None:
        self._subjects_max = subjects_max
        self._quiet_until: dict[str, dict[Hashable, float]] = {}  # by kind, and then by subject

    def allows(self, kind: str, subject: Hashable = None) -> bool:
        """Return whether to log now, and count that record.

        `kind` must be a fixed word, because the table of kinds has no limit. A value from a user or
        a peer, such as a client id, belongs in `subject`.
        """
        now = monotonic()
        quiet_until = self._quiet_until.get(kind, {})
        if quiet_until.get(subject, now) > now:
            return False
        still_quiet = {other: until for other, until in quiet_until.items() if until > now}
        if len(still_quiet) >= self._subjects_max:
            return False
        self._quiet_until[kind] = {**still_quiet, subject: now + REPEAT_S}
        return True
