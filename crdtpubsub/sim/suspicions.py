"""A check that no node is declared down too early.

A running node has at least the minimum suspicion timeout to answer. A node may be declared down
sooner only if it died, if it refused the connections of two nodes (or of one that has no peer to
ask), or if another process has used its endpoint.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crdtpubsub.engine.effects import PeerChanged
from crdtpubsub.names import NodeId

if TYPE_CHECKING:
    from crdtpubsub.sim.medium import Medium
    from crdtpubsub.sim.process import Process

__all__ = ["Suspicions"]


class Suspicions:
    """Tracks the start of each suspicion, and refused connections."""

    def __init__(self, world: Medium) -> None:
        self._world = world
        self._since: dict[tuple[NodeId, NodeId], float] = {}  # (observer, suspect)
        self._refused: dict[NodeId, set[NodeId]] = {}  # target -> the nodes that were refused

    def refused(self, observer: NodeId, node_id: NodeId) -> None:
        """Record that a connection from `observer` to `node_id` was refused."""
        self._refused.setdefault(node_id, set()).add(observer)

    def changed(self, process: Process, effect: PeerChanged) -> str | None:
        """Record a change of peer state; describe the violation if the peer is down too early."""
        pair, now = (process.node, effect.node), self._world.now
        if effect.state == "suspect":
            self._since[pair] = now
            return None
        since = self._since.pop(pair, now)
        if effect.state != "down" or now - since >= process.config.suspicion_min_s(1) - 1e-6:
            return None
        if self._excused(process, effect.node):
            return None
        return (
            f"node {process.index} gives up {effect.node[:6]}, which runs, "
            f"after a suspicion of {now - since:.3f} s"
        )

    def _excused(self, process: Process, node_id: NodeId) -> bool:
        accused = next((p for p in self._world.processes if p.node == node_id), None)
        if accused is None or not accused.running:
            return True
        if any(p is not accused and p.endpoint == accused.endpoint for p in self._world.processes):
            return True
        refused = self._refused.get(node_id, set())
        asked = [p for p in process.engine.peers() if p.up and p.linked and p.node != node_id]
        return len(refused) > 1 or (process.node in refused and not asked)
