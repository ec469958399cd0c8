"""How far each node had read the messages of each other node, whatever the load.

Messages arrive in order. So a later message, or a `flush`, proves that an earlier one was due.
"""

from collections import defaultdict
from math import inf

from tests.histories.history import Call, Delivery, History, Process
from tests.histories.settings import IN_FLIGHT_S


class Arrivals:
    def __init__(self, history: History) -> None:
        self._deliveries: dict[tuple[Process, Process], list[Delivery]] = defaultdict(list)
        self._flushes: dict[Process, list[Call]] = defaultdict(list)
        for subscription in history.subscriptions():
            for delivery in subscription.deliveries:
                if delivery.is_from_publisher:
                    self._deliveries[delivery.call.process, subscription.process].append(delivery)
        for deliveries in self._deliveries.values():
            deliveries.sort(key=lambda delivery: delivery.at)
        for flush in history.calls("flush"):
            if flush.succeeded:
                self._flushes[flush.process].append(flush)

    def proven_at(self, sender: Process, receiver: Process, at: float) -> float:
        """Return when the receiver first read or acknowledged something sent after `at`, or inf."""
        reads_at = (x.at for x in self._deliveries[sender, receiver] if x.call.at > at)
        flushes_at = (
            flush.ended_at
            for flush in self._flushes[sender]
            if flush.at > at and _has_awaited(flush, receiver)
        )
        return min(next(reads_at, inf), next(flushes_at, inf))

    def unread_since(self, sender: Process, receiver: Process, at: float) -> float:
        """Return when the newest message was sent that the receiver had read by `at`."""
        sent_at = [x.call.at for x in self._deliveries[sender, receiver] if x.at <= at]
        return max(sent_at, default=max(sender.started.since, receiver.started.since))


def _has_awaited(flush: Call, peer: Process) -> bool:
    """rare-failures.md: `flush` skips a peer that "was already down before the call"."""
    changes = [
        event
        for event in flush.process.events("PeerUp", "PeerDown", "PeerLeft", about=peer)
        if event.at < flush.ended_at + IN_FLIGHT_S  # the reader of the events lags
    ]
    if not changes or peer.killed_at < flush.ended_at:
        return False
    return changes[-1].name != "PeerDown" and changes[-1].at < flush.at
