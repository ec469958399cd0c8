"""Counters of the publications sent to each node, across reconnections."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtpubsub.names import NodeId

__all__ = ["Sent"]


class Sent:
    """Counts sent publications per node, and their outcomes in total.

    Each frame carries the count for its receiver, so the count must outlive a link. Beyond
    `NODE_IDS_MAX` nodes, the least recently used count is evicted and restarts at 0.
    """

    NODE_IDS_MAX: Final = 1024

    __slots__ = (
        "_to",
        "acknowledged",
        "expired",
        "on_limit",
        "on_loss",
        "publications",
        "unknown",
        "unsent",
    )

    def __init__(self) -> None:
        self.on_loss: Callable[[NodeId, int, int], object] = lambda _node_id, _unsent, _unknown: (
            None
        )
        self.on_limit: Callable[[str, NodeId, int], object] = lambda _limit, _node_id, _times: None
        self.publications = 0
        self.expired = 0  # exceeded their age limit before they were sent
        self.acknowledged = 0
        self.unknown = 0  # in flight when the link broke: they may have arrived
        self.unsent = 0  # still queued when the link broke
        self._to: dict[NodeId, int] = {}

    def to(self, node_id: NodeId) -> int:
        """Return the number of publications sent to `node_id`."""
        return self._to.get(node_id, 0)

    def add(self, node_id: NodeId, publications: int) -> int:
        """Count more publications sent to `node_id`, and return the previous count."""
        self.publications += publications
        before = self._to.pop(node_id, 0)
        self._to[node_id] = before + publications  # in order of use
        if len(self._to) > self.NODE_IDS_MAX:
            del self._to[next(iter(self._to))]
        return before

    def lose(self, node_id: NodeId, *, unsent: int, unknown: int) -> None:
        """Count and report the publications affected by a broken link to `node_id`."""
        self.unsent += unsent
        self.unknown += unknown
        self.on_loss(node_id, unsent, unknown)
