"""The gossip of a sharded node with the *full* nodes, which hold all members of the scope.

A full node also holds the members of other sharded nodes, so its root differs from this node's
even if nothing needs repair. They would exchange all rows in every cycle. So this node *echoes*:

    1. The full node sends its rows, with the root F. All rows that this node shares are equal.
    2. This node remembers the pair of F and its own root, S.
    3. While its own root is still S, this node accepts F as equal, and sends F in place of S.

A change on either side alters F or S, and the nodes compare their rows again.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.antientropy import AntiEntropy, Compared
from crdtpubsub._protocol.engine.replication.scopes import ScopeState
from crdtpubsub._protocol.wire.messages import Digest
from crdtpubsub.names import NodeId


class FullNodes(AntiEntropy):
    """Anti-entropy with full nodes."""

    def __init__(self, state: ScopeState, cluster: Cluster) -> None:
        super().__init__(
            state.scope,
            state.members,
            config=cluster.config,
            rng=cluster.rng,
            count_path=cluster.count,
        )
        # Full node -> its root and this node's root, when all their shared rows last matched.
        self._equal: dict[NodeId, tuple[int, int]] = {}

    def agrees(self, root: int, covered: Sequence[NodeId], peer: NodeId) -> bool:
        return self._equal.get(peer) == (root, self.root(covered))

    def compare(
        self,
        theirs: Digest,
        sender: NodeId,
        covered: Sequence[NodeId],
        now: float,
        *,
        gap_free: bool,
    ) -> Compared:
        compared = super().compare(theirs, sender, covered, now, gap_free=gap_free)
        self._equal.pop(sender, None)
        if compared.equal:  # steps 1 and 2
            self._equal[sender] = theirs.root, self.root(covered)
        return compared

    def periodic(self, covered: Sequence[NodeId], peer: NodeId) -> Digest:
        return self._with_echoed_root(super().periodic(covered, peer), peer)

    def reply(self, covered: Sequence[NodeId], theirs: Digest, peer: NodeId) -> Digest:
        return self._with_echoed_root(super().reply(covered, theirs, peer), peer)

    def _with_echoed_root(self, digest: Digest, peer: NodeId) -> Digest:
        """Put the peer's root into a digest, if this node is unchanged since their rows matched."""
        their_root, own_root = self._equal.get(peer, (0, 0))  # without a pair, no root matches
        return replace(digest, root=their_root) if own_root == digest.root else digest

    def forget(self, owner: NodeId) -> None:
        super().forget(owner)
        self._equal.pop(owner, None)
