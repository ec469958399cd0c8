"""The account of what was published to each life, over all its links."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtpubsub.names import NodeId

__all__ = ["Sent"]


class Sent:
    """Publications that went out, of all links: so many to each life, and what came of them.

    Frames say the count for their life, so it goes on from one link to the next. Of too many
    lives the one that was sent nothing for longest is forgotten, and counted anew if it returns.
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
        self.expired = 0  # they were too old before they could be sent
        self.acknowledged = 0
        self.unknown = 0  # on their way when the link broke: they may have arrived
        self.unsent = 0  # still queued when the link broke
        self._to: dict[NodeId, int] = {}

    def to(self, node_id: NodeId) -> int:
        """How many went out to `node_id`."""
        return self._to.get(node_id, 0)

    def add(self, node_id: NodeId, publications: int) -> int:
        """More go out to it now, after so many."""
        self.publications += publications
        before = self._to.pop(node_id, 0)
        self._to[node_id] = before + publications  # in order of use
        if len(self._to) > self.NODE_IDS_MAX:
            del self._to[next(iter(self._to))]
        return before

    def lose(self, node_id: NodeId, *, unsent: int, unknown: int) -> None:
        """A link to it broke."""
        self.unsent += unsent
        self.unknown += unknown
        self.on_loss(node_id, unsent, unknown)
