"""The configured seeds of this node, and what they have answered."""

from collections.abc import Collection, Iterable
from enum import IntEnum, auto

from crdtpubsub._protocol.engine.membership.doubts import Evidence
from crdtpubsub.names import NodeId


class Answer(IntEnum):
    NONE = auto()
    INCOMPLETE = auto()  # from a seed that is still discovering its own cluster
    COMPLETE = auto()


class SeedAnswers:
    def __init__(self) -> None:
        self.configured: set[str] = set()
        self.own: set[str] = set()  # addresses of this very node
        self.refused: set[str] = set()
        # Not in `refused`, which proves that a node there has started after this one.
        self.undialable: set[str] = set()
        self.timed_out: set[str] = set()
        self.unresolved: set[str] = set()
        self.best = Answer.NONE
        self.starting: dict[NodeId, bool] = {}  # whether that seed polls this node too
        self._reachable_late: set[str] = set()

    def unanswered(self) -> list[str]:
        """Return the seeds, unless one of them has answered or is this node."""
        return [] if self.own or self.best is not Answer.NONE else sorted(self.configured)

    def was_unavailable(self, seed: str) -> bool:
        return seed in self.refused or seed in self._reachable_late

    @property
    def lack_an_answer(self) -> bool:
        return self.best is Answer.NONE and not self.configured <= self.own

    @property
    def all_wait_for_this_node(self) -> bool:
        """Seeds that start together would otherwise wait for each other for ever."""
        return all(self.starting.values())

    @property
    def min_evidence(self) -> Evidence:
        """The evidence from which an endpoint that does not answer may have unknown members."""
        if self.best is Answer.COMPLETE:  # that answer has named all nodes
            return Evidence.NAMED
        if self.best is Answer.NONE and not self.own:  # any seed may be the way to the cluster
            return Evidence.NONE
        return Evidence.LISTENS

    def on_configured(self, seeds: Iterable[str]) -> None:
        self.configured = set(seeds)
        self.refused &= self.configured
        self.undialable &= self.configured

    def on_lookups(self, unresolved: Collection[str], found: Collection[str]) -> None:
        if self.unresolved.difference(unresolved):
            self._reachable_late.update(found)
        self.unresolved = set(unresolved)

    def on_found_self(self, endpoint: str) -> None:
        if endpoint in self.configured:
            self.own.add(endpoint)

    def on_refused(self, endpoint: str) -> None:
        if endpoint in self.configured:
            self.refused.add(endpoint)
            self.timed_out.discard(endpoint)

    def on_undialable(self, seed: str) -> None:
        self.undialable.add(seed)
        self.timed_out.discard(seed)

    def on_process_found(self, endpoint: str) -> None:
        if endpoint in self.undialable:
            self.undialable.remove(endpoint)
            self._reachable_late.add(endpoint)

    def on_timed_out(self, endpoint: str) -> None:
        if endpoint in self.configured:
            self.timed_out.add(endpoint)

    def on_starting(self, seed: NodeId) -> None:
        self.starting.setdefault(seed, False)

    def on_polled_by(self, seed: NodeId) -> None:
        self.starting[seed] = True

    def on_answer(self, answer: Answer) -> None:
        self.best = max(self.best, answer)
        if answer is Answer.COMPLETE:
            self.starting.clear()
            self.timed_out.clear()
