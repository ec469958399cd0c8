"""The replay log: the messages that a node publishes while its view is incomplete.

The rule: a node that is admitted later gets the messages since its own start, once and in call
order. If the log has dropped some of them, they are reported as lost.
`engine/membership/discovery.py` decides when the view is complete.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from math import inf

from crdtpubsub.delivery.buffers.entry import QueueEntry, Unrouted, publications_in, stand_in
from crdtpubsub.names import NodeId


class ReplayLog:
    """The newest messages in call order, for nodes that are found later.

    The log holds `bytes_max`, plus one entry at most. Publishers wait above half of that.
    """

    def __init__(self, bytes_max: int) -> None:
        self.entries: deque[Unrouted] = deque()
        self.bytes = 0
        self.dropped = 0  # publications that made room for newer ones
        self.stalled = False  # a publisher timed out on the log; others no longer wait for it
        self.addressed: set[NodeId] = set()  # unknown nodes that have direct messages here
        self._dropped_until = -inf
        self._replayed: set[NodeId] = set()  # a node that is purged and returns gets nothing twice
        self._bytes_max = bytes_max

    @property
    def full(self) -> bool:
        return 2 * self.bytes > self._bytes_max

    @property
    def publications(self) -> int:
        return publications_in(self.entries)

    def add(self, entry: Unrouted) -> None:
        """Append an entry. Repeating the last call has no effect."""
        entries = self.entries
        if entries and entries[-1] is entry:
            return
        had_room = not self.full  # so its publisher has not waited yet
        if entry.audience.owner is not None:
            self.addressed.add(entry.audience.owner)
        entries.append(entry)
        self.bytes += len(entry.record)
        while self.bytes > self._bytes_max and len(entries) > 1 and not had_room:
            self.dropped += entries[0].publications  # first: an interrupt must not hide a loss
            self._dropped_until = entries[0].since
            self.bytes -= len(entries[0].record)
            del entries[0]

    def replay(
        self, node_id: NodeId, scopes: Container[str], since: float
    ) -> tuple[list[QueueEntry], list[QueueEntry]]:
        """Return the lost and the remaining entries for a node that started at `since`."""
        if node_id in self._replayed:
            return [], []
        self._replayed.add(node_id)
        self.addressed.discard(node_id)
        kept: list[QueueEntry] = []
        for entry in self.entries:
            to = entry.audience
            if to.owner == node_id:
                kept.append(entry.plain())
            elif to.owner is None and to.scope in scopes and entry.since >= since:
                kept.append(entry)
        has_lost = self.dropped and self._dropped_until >= since
        return [stand_in(self.dropped, self._dropped_until)] if has_lost else [], kept

    def undeliverable(self) -> dict[NodeId, list[QueueEntry]]:
        """Return the direct messages for the nodes that were not found."""
        found: dict[NodeId, list[QueueEntry]] = {}
        for entry in self.entries if self.addressed else ():
            if (owner := entry.audience.owner) in self.addressed:
                found.setdefault(owner, []).append(entry)
        return found

    def recount(self) -> None:
        self.bytes = sum([len(entry.record) for entry in self.entries])

    def clear(self) -> None:
        self.entries.clear()
        self.addressed.clear()
        self._replayed.clear()
        self.bytes = self.dropped = 0
        self.stalled = False
