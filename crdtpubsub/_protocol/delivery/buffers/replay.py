"""The replay log: the messages that a node publishes while its view is incomplete.

The rule: a node that is admitted later gets the messages since its own start, once and in call
order. If the log has dropped some of them, they are reported as lost.
`_protocol/engine/membership/discovery.py` decides when the view is complete.
"""

from collections import deque
from collections.abc import Container
from math import inf

from crdtpubsub._protocol.delivery.buffers.entry import (
    QueueEntry,
    Unrouted,
    publications_in,
    stand_in,
)
from crdtpubsub.names import NodeId


class ReplayLog:
    """The newest messages in call order, for nodes that are found later.

    The log holds `bytes_max`, plus one entry at most. Publishers wait above half of that,
    until the log stalls, and again above `bytes_max` while they await a process.
    """

    def __init__(self, bytes_max: int) -> None:
        self.entries: deque[Unrouted] = deque()
        self.bytes = 0
        self.dropped = 0  # publications that made room for newer ones
        self.stalled = False  # a publisher timed out on the log, so others do not wait for it
        self.addressed: set[NodeId] = set()  # unknown nodes that have direct messages here
        self._dropped_until = -inf  # when the newest dropped entry was published
        self._replayed: set[NodeId] = set()  # a purged node that reconnects gets nothing twice
        self._bytes_max = bytes_max

    @property
    def full(self) -> bool:
        return 2 * self.bytes > self._bytes_max

    @property
    def overflows(self) -> bool:
        return self.bytes > self._bytes_max

    @property
    def publications(self) -> int:
        return publications_in(self.entries)

    def add(self, entry: Unrouted, extra_bytes: int = 0) -> None:
        """Append an entry, unless it is the last one already, as after an interrupted call.

        The log may exceed its limit by `extra_bytes`.
        """
        entries = self.entries
        if entries and entries[-1] is entry:
            return
        # One long entry can take the log from below half to above its limit. Publishers have had no
        # reason to wait then, so entries are dropped only if the log was full before this one.
        was_full = self.full
        if entry.audience.owner is not None:  # a *direct* message, for one client of that node
            self.addressed.add(entry.audience.owner)
        entries.append(entry)
        self.bytes += len(entry.record)
        while was_full and self.bytes > self._bytes_max + extra_bytes and len(entries) > 1:
            self.dropped += entries[0].publications  # first: an interrupt must not hide a loss
            self._dropped_until = entries[0].since
            self.bytes -= len(entries[0].record)
            del entries[0]

    def replay(
        self, node_id: NodeId, scopes: Container[str], since: float
    ) -> tuple[list[QueueEntry], list[QueueEntry]]:
        """Return `(lost, kept)` for a node that started at `since`, and has these scopes open.

        The node gets the `kept` entries. `lost` has one empty entry that counts the dropped
        publications, if the node may have missed any of them.
        """
        if node_id in self._replayed:
            return [], []
        self._replayed.add(node_id)
        self.addressed.discard(node_id)
        kept: list[QueueEntry] = []
        for entry in self.entries:
            to = entry.audience
            if to.owner == node_id:
                kept.append(entry.as_broadcast())  # a direct message needs no further routing
            elif to.owner is None and to.scope in scopes and entry.since >= since:
                kept.append(entry)
        lost: list[QueueEntry] = []
        if self.dropped and self._dropped_until >= since:
            lost.append(stand_in(self.dropped, self._dropped_until))
        return lost, kept

    def undeliverable(self) -> dict[NodeId, list[QueueEntry]]:
        """Return the direct messages for the nodes that were not found."""
        if not self.addressed:
            return {}
        by_owner: dict[NodeId, list[QueueEntry]] = {}
        for entry in self.entries:
            owner = entry.audience.owner
            if owner in self.addressed:
                by_owner.setdefault(owner, []).append(entry)
        return by_owner

    def recount(self) -> None:
        """Repair `bytes` after an interrupt."""
        self.bytes = sum([len(entry.record) for entry in self.entries])

    def clear(self) -> None:
        self.entries.clear()
        self.addressed.clear()
        self._replayed.clear()
        self.bytes = self.dropped = 0
        self.stalled = False
