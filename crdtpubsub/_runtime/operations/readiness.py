"""Whether a new node knows its cluster, and a new scope its members, so that lists are complete.

The rule: a list is read only after the wait of `met(0)` has ended once. `start` and `shared` run
that wait. `SyncNode.shared` may return before its end, and then the first read resumes it. In a
scope that is opened later, the first join or read waits for the members of that moment's peers.
"""

from collections.abc import Callable, Collection
from typing import Final

from crdtpubsub._protocol.engine.replication.unknown import Need
from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub._protocol.waits.directory import first_load_tried
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub._runtime.core import Core
from crdtpubsub.names import DEFAULT_SCOPE

RECHECK_S: Final = 0.25
"""A peer without a link ceases to be awaited after some time, which rings no bell."""


class Readiness:
    """Any thread may read the fields without the lock."""

    def __init__(self, core: Core, on_first_met: Callable[[], object]) -> None:
        self._core = core
        self._on_first_met = on_first_met
        self.is_required = False  # stays so while all callers pass `wait_for_peers=False`
        self.has_met = False
        self.new_scopes = {DEFAULT_SCOPE}  # their members may not have arrived
        self.without_lasting = {DEFAULT_SCOPE}  # nor their lasting channels; has all `new_scopes`
        self.opened_at: dict[str, float] = {}  # of the full scopes besides the default one
        self._discovery: Steps | None = None

    def require(self) -> None:
        self.is_required = True

    def on_opened(self, scope: str) -> None:
        """Note a full scope that was not open. Requires the lock."""
        self.trust(self.without_lasting.copy() - self._core.scopes.keys())  # the closed ones
        still_open = {x: at for x, at in self.opened_at.items() if x in self._core.scopes}
        self.opened_at = still_open | {scope: self._core.dispatcher.clock()}
        self.without_lasting.add(scope)
        self.new_scopes.add(scope)

    def on_met(self, scopes: Collection[str]) -> None:
        if not self.has_met:
            self._on_first_met()
        self.has_met = True
        self.trust(scopes)

    def trust(self, scopes: Collection[str]) -> None:
        """Let no further call wait for the first lists of these scopes."""
        self.new_scopes.difference_update(scopes)
        self.without_lasting.difference_update(scopes)

    def first_lists(self, scope: str, *, with_lasting: bool) -> Steps:
        """Wait for discovery, and then until each peer has sent its members or is down."""
        yield from self.discovery()
        if scope not in (self.without_lasting if with_lasting else self.new_scopes):
            return
        awaited = self._awaited(scope, with_lasting=with_lasting)
        while awaited:
            yield self._core.dispatcher.clock() + RECHECK_S
            awaited &= self._awaited(scope, with_lasting=with_lasting)  # newcomers add no delay
        self.new_scopes.discard(scope)
        if with_lasting and scope in self._core.scopes:
            yield from first_load_tried(self._core.dispatcher, scope)
            self.without_lasting.discard(scope)

    def _awaited(self, scope: str, *, with_lasting: bool) -> set[str]:
        state = self._core.scopes.get(scope)
        if state is None:  # it was closed
            return set()
        awaited = set(state.unknown("", Need.MEMBERS).awaited)
        if with_lasting:
            awaited.update(state.lasting.repairs.unsynced())
        return awaited

    def missing(self, scope: str) -> dict[str, tuple[str, str]]:
        """Return the peers whose members are still awaited, as `NotSeenError` lists them."""
        reason = "the members of the scope have not arrived"
        with self._core.lock:
            awaited = self._awaited(scope, with_lasting=False)
            peers = self._core.engine.peers()
        missing: dict[str, tuple[str, str]] = {
            peer.node: (peer.name, reason) for peer in peers if peer.node in awaited
        }
        return missing or {"": ("the peers", reason)}

    def has_first_lists(self, scope: str, *, with_lasting: bool) -> bool:
        """Return whether `first_lists` has nothing to wait for, to a caller that cannot wait."""
        if not self.has_met:
            return False
        with self._core.lock:
            state = self._core.scopes.get(scope)
            loads = state.lasting.loads if state is not None and with_lasting else None
            is_loading = loads is not None and not loads.has_tried
            return not (is_loading or self._awaited(scope, with_lasting=with_lasting))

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
