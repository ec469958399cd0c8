"""This node's recent removals of other nodes' members.

For example, this node removes a member of B in a sharded scope, and C follows that channel. C gets
B's members from B alone. So the digests that this node and C compare say nothing about them, and
cannot show whether C has seen the removal. Instead, this node's tokens name the removal for a
while. Calls such as `synced` and `converged` then ask C about it.
"""

from collections import deque
from typing import Final

from crdtpubsub._crdt.intervals import EMPTY, Ranges, difference, from_seqs, top
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._crdt.token import Writes
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.sharding.follows import REPEAT_S
from crdtpubsub.names import NodeId

REMOVALS_MAX: Final = 64
"""A token names this many of the latest removals."""


class RecentRemovals:
    def __init__(self, members: MemberSet, cluster: Cluster) -> None:
        self._members = members
        self._cluster = cluster
        self._kept: deque[tuple[float, NodeId, int]] = deque(maxlen=REMOVALS_MAX)
        """`(until, owner, seq)`: tokens name the removal of that member until that time."""

    def add(self, owner: NodeId, seqs: Ranges) -> None:
        """Record a removal for as long as a follower may lack it.

        A follower renews its list from the owner every `REPEAT_S`, which repairs a lost update, and
        this allows for two renewals. The members of one removal end together, so its last sequence
        number suffices.
        """
        until = self._cluster.clock.monotonic + 2 * REPEAT_S
        self._kept.append((until, owner, top(seqs) - 1))

    def writes(self) -> tuple[Writes, ...]:
        """Return a token's parts for the recent removals that have taken effect on this node."""
        removed: dict[NodeId, list[int]] = {}
        for until, owner, seq in self._kept:
            is_removed = not self._members.any_live(owner, (seq, seq + 1))
            is_recent = self._cluster.clock.monotonic < until
            if is_removed and is_recent and self._cluster.is_visible(owner):
                removed.setdefault(owner, []).append(seq)
        by_owner = sorted(removed.items())
        # Each part names only removals: a `top` of 1 asks for no joins.
        return tuple(
            [
                Writes(owner, top=1, written=EMPTY, removed=from_seqs(seqs), updates=())
                for owner, seqs in by_owner
            ]
        )

    def includes(self, part: Writes) -> bool:
        """Return whether a token's part names only removals that `self.writes()` names too."""
        if not (part.only_removes and part.removed):
            return False
        own = {each.owner: each.removed for each in self.writes()}
        return not difference(part.removed, own.get(part.owner, EMPTY))
