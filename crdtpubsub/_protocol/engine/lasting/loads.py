"""Whether a scope has the lasting channels of its state directory.

The directory is a replica, which the disk thread *loads* when the scope opens. A process that ends
before this node has met it leaves its last changes only there. So the scope is loaded again once it
has met its peers, and is then *current*: all later changes come from the peers. Until then, a
caller can request a load.
"""

from math import inf
from typing import Final

from crdtpubsub._protocol.engine.effects import LastingChanged
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub.errors import StorageError

MEETING_MAX_S: Final = 10.0
"""How long the last load waits for the peers' channels."""


class Loads:
    """Loads are numbered from 1. All methods require the lock."""

    def __init__(self, scope: str, cluster: Cluster, path: str) -> None:
        self.path = path
        self.is_due = True
        self.is_current = False
        self._is_optional = False
        self._scope = scope
        self._cluster = cluster
        self._meeting_ends_at = inf
        self._has_met_peers = False
        self._is_last = False  # the latest load began after the meeting
        self._begun = 0
        self._succeeded = 0
        self._failed = 0
        self._error: StorageError | None = None  # of that load

    @property
    def has_tried(self) -> bool:
        return bool(self._succeeded or self._failed)

    def make_optional(self, *, has_found_peers: bool) -> None:
        """A default directory fails no caller's load. The peers decide whether it is used."""
        self._is_optional = True
        self.is_due = has_found_peers

    # ---------------------------------------------------------------- callers and the engine

    def request(self) -> int:
        """Have the disk thread begin a load, and return its number."""
        self.is_due = True
        self._cluster.out.append(LastingChanged(self._scope, ()))
        return self._begun + 1

    def check_meeting_time(self) -> bool:
        """Return whether the time to meet the peers is over. The first call starts it."""
        now = self._cluster.clock.monotonic
        self._meeting_ends_at = min(self._meeting_ends_at, now + MEETING_MAX_S)
        return now >= self._meeting_ends_at

    def on_peers_met(self) -> None:
        self._has_met_peers = True
        self.request()

    def check(self, number: int) -> bool:
        """Return whether the scope has all that this load brings, or raise the load's error."""
        if self.is_current or self._succeeded >= number:
            return True
        if self._error is not None and self._failed >= number:
            if self._is_optional:
                return True
            raise StorageError(path=self.path, reason=self._error.reason, advice=self._error.advice)
        return False

    # ---------------------------------------------------------------- the disk thread

    def begin(self) -> bool:
        """Begin a load, unless none is needed."""
        self.is_due = False
        if self.is_current:
            return False
        self._begun += 1
        self._is_last = self._has_met_peers
        return True

    def on_succeeded(self) -> None:
        self._succeeded = self._begun
        self.is_current = self._is_last

    def end(self) -> None:
        """The scope no longer uses the directory, so no caller waits for it."""
        self._succeeded = self._begun = self._begun + 1
        self.is_current = True

    def on_failed(self, error: StorageError) -> None:
        """The error may also be that of the save after a load, which `check` then ignores."""
        self._failed = self._begun
        self._error = error
