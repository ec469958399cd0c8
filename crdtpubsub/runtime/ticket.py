"""The state of a confirmed publication while its publisher waits."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.receipts import Receipt

__all__ = ["Ticket"]


_PRECEDENCE: Final = {Outcome.UNKNOWN: 2, Outcome.DELIVERED: 1}
"""If an owner has several outcomes (one per queue group, say), the highest ranked is reported."""


class Ticket:
    """Collects the outcomes of one confirmed publication.

    The fields change under the lock; the publisher reads them once all outcomes are known.
    """

    __slots__ = (
        "bell",
        "clients",
        "counter",
        "groups",
        "listed",
        "maybe",
        "owners",
        "picks",
        "ready",
        "took",
        "ungrouped",
        "waiting",
    )

    def __init__(self) -> None:
        self.bell = Bell()
        self.ready = False  # the result is ready; set before the bell rings
        self.counter = 0  # of the message sent to the owners of ungrouped members
        self.waiting: set[NodeId] = set()  # the owners that have not answered
        self.picks: dict[int, str] = {}  # counter -> queue group that has not answered
        self.owners: dict[NodeId, Outcome] = {}
        self.clients: dict[NodeId, int] = {}
        self.groups: dict[str, Outcome] = {}
        self.listed: dict[NodeId, int] = {}  # ungrouped members at the time of sending, by owner
        self.maybe: frozenset[NodeId] = frozenset()  # owners that may lack members, see `Route`
        self.ungrouped: dict[NodeId, Outcome] = {}  # as `owners`, without the queue groups
        self.took: dict[NodeId, int] = {}  # ungrouped members that got the message, by owner

    def ask(self, owners: Iterable[NodeId], counter: int) -> None:
        """Record that the message was sent to `owners` under `counter`."""
        self.counter = counter
        self.waiting.update(owners)

    @property
    def open(self) -> bool:
        """Whether any outcome is still missing."""
        return bool(self.waiting or self.picks)

    def waits_for(self, counter: int) -> bool:
        """Return whether an outcome is still missing for the message sent under `counter`."""
        return counter in self.picks or (counter == self.counter and bool(self.waiting))

    def settle(self, owner: NodeId, outcome: Outcome, clients: int, counter: int = 0) -> None:
        """Record the outcome for an owner's ungrouped members, or for one queue group."""
        group = self.picks.pop(counter, None)
        if group is None:
            self.waiting.discard(owner)
            self.took[owner], self.ungrouped[owner] = clients, outcome
            if outcome is Outcome.REFUSED_NOBODY and owner in self.maybe:
                self.listed.pop(owner, None)  # the owner has no members, so none missed it
                return
        else:
            self.groups[group] = outcome
        previous = self.owners.get(owner)
        if previous is None or _PRECEDENCE.get(outcome, 0) > _PRECEDENCE.get(previous, 0):
            self.owners[owner] = outcome
        if clients:
            self.clients[owner] = self.clients.get(owner, 0) + clients

    def give_up(self) -> None:
        """Set all missing outcomes to `UNKNOWN`."""
        for owner in list(self.waiting):
            self.settle(owner, Outcome.UNKNOWN, 0)
        self.groups.update(dict.fromkeys(self.picks.values(), Outcome.UNKNOWN))
        self.picks.clear()

    def receipt(self, names_of: Callable[[Iterable[NodeId]], Iterable[str]]) -> Receipt:
        """Build the receipt. `names_of` returns the names of nodes for error messages."""
        missing = [owner for owner, count in self.listed.items() if self.took.get(owner, 0) < count]
        failures = [*map(self._shortfall, names_of(missing), missing)] if missing else []
        for group, outcome in self.groups.items():
            if outcome is not Outcome.DELIVERED:
                failures.append(f"queue group {group!r}: {_reason(outcome)}")
        clients = self.clients
        return Receipt(sum(clients.values()), self.owners, clients, self.groups, tuple(failures))

    def _shortfall(self, name: str, owner: NodeId) -> str:
        if took := self.took.get(owner):
            return f"{name}: delivered to {took} of {self.listed[owner]} clients"
        outcome = self.ungrouped.get(owner) or self.owners.get(owner, Outcome.UNKNOWN)
        return f"{name}: {_reason(outcome)}"


def _reason(outcome: Outcome) -> str:
    return outcome.reason or "no answer; it may have arrived"
