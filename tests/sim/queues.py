"""A checker that compares the receipts of confirmed publications with their deliveries."""

from collections import Counter
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from crdtpubsub._protocol.engine.messaging.outcome import Outcome


@dataclass(frozen=True, slots=True)
class Verdict:
    """Totals for confirmed publications. `lost`, `duplicated` and `unexpected` must be 0.

    Attributes:
        acknowledged: deliveries to clients that owners reported.
        lost: acknowledged and not received.
        duplicated: received more than once by one client.
        unexpected: received though never sent or refused, or by more clients than reported.
        open: publications to an owner that were never settled.
    """

    acknowledged: int
    lost: int
    duplicated: int
    unexpected: int
    open: int


class QueueCheck:
    """A journal of publications, receipts and deliveries, independent of the nodes.

    Owners are numbered by the test; `what` names a publication and is never used twice.
    """

    def __init__(self) -> None:
        self._asked: set[tuple[str, int]] = set()
        self._settled: dict[tuple[str, int], tuple[Outcome, int]] = {}
        self._received: Counter[tuple[str, int, str]] = Counter()

    def asked(self, what: str, owner: int) -> None:
        """Record that a confirmed publication was sent to an owner."""
        self._asked.add((what, owner))

    def settled(self, what: str, owner: int, outcome: Outcome, clients: int) -> None:
        """Record the outcome that the receipt reports for an owner."""
        self._settled[what, owner] = (outcome, clients)

    def received(self, what: str, owner: int, client: str) -> None:
        """Record that a client received the publication."""
        self._received[what, owner, client] += 1

    def verdict(self, *, given_up: AbstractSet[str] = frozenset()) -> Verdict:
        """Compare the receipts with the deliveries.

        Args:
            given_up: publications whose publisher stopped; a missing outcome counts as unknown.
        """
        seen = Counter((what, owner) for what, owner, _ in self._received)
        totals: Counter[str] = Counter()
        for key in self._asked:
            outcome, clients = self._settled.get(
                key, (Outcome.UNKNOWN if key[0] in given_up else Outcome.QUEUED, 0)
            )
            got = seen[key]
            if outcome is Outcome.DELIVERED:
                totals["acknowledged"] += clients
                totals["lost"] += max(clients - got, 0)
                totals["unexpected"] += max(got - clients, 0)
            elif outcome.refused:
                totals["unexpected"] += got
            elif outcome is not Outcome.UNKNOWN:
                totals["open"] += 1
        totals["unexpected"] += sum(n for key, n in seen.items() if key not in self._asked)
        return Verdict(
            acknowledged=totals["acknowledged"],
            lost=totals["lost"],
            duplicated=sum(n - 1 for n in self._received.values()),
            unexpected=totals["unexpected"],
            open=totals["open"],
        )
