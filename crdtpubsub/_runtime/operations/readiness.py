"""Whether a new node knows its cluster, so that its member lists can be trusted.

The rule: a list is read only after the wait of `met(0)` has ended once. `start` and `shared` run
that wait. `SyncNode.shared` may return before its end, and then the first read resumes it.
"""

from __future__ import annotations

from collections.abc import Iterable

from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub._runtime.core import Core
from crdtpubsub.names import DEFAULT_SCOPE


class Readiness:
    """Any thread may read the fields without the lock."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.is_required = False  # stays so while all callers pass `wait_for_peers=False`
        self.has_met = False
        self.new_scopes = {DEFAULT_SCOPE}  # their members may not have arrived
        self._discovery: Steps | None = None

    def require(self) -> None:
        self.is_required = True

    def on_met(self, scopes: Iterable[str]) -> None:
        self.has_met = True
        self.new_scopes.difference_update(scopes)

    def discovery(self) -> Steps:
        """Wait as `met(0)` does. All callers advance one wait, so the peers are asked once."""
        while not self.has_met:
            steps = self._discovery or CatchUp(self._core.dispatcher).met(0, None)
            self._discovery = None  # an error or an interrupt ends `steps`: the next call restarts
            resume_at = next(steps, None)
            if resume_at is None:
                self.on_met([DEFAULT_SCOPE])
                return
            self._discovery = steps
            yield resume_at
