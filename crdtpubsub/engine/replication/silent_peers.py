"""The live peers that callers skip, because they have sent nothing while a caller waited.

Subscriptions, removals and watches share this set, so that a paused peer delays only the first.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.membership.doubts import Waiter
from crdtpubsub.engine.membership.peers import KnownPeer
from crdtpubsub.engine.replication.pace import Pace
from crdtpubsub.names import NodeId

SILENT_S: Final = 0.5
"""In a calm cluster, a peer that sends nothing for this long is skipped."""


class SilentPeers:
    def __init__(self, cluster: Cluster, pace: Pace) -> None:
        self._cluster = cluster
        self._pace = pace
        self._last_busy_admission_at = -inf
        self.ids: set[NodeId] = set()

    def patience_s(self) -> float:
        """Return for how long a peer may send nothing before it counts as silent."""
        cluster = self._cluster
        extra_s = self._pace.extra_patience_s(len(cluster.peers), cluster.clock.monotonic)
        limit_s = max(cluster.config.resume_s, SILENT_S)
        return min((SILENT_S + extra_s) * cluster.clock.slowdown, limit_s)

    def is_under_load(self) -> bool:
        return self.patience_s() > SILENT_S

    def skip(self, node_ids: Iterable[NodeId], since: float) -> float:
        """Stop waiting for the silent peers among `node_ids`, and for overdue dials.

        The wait began at `since`. Return when the next peer or dial may be skipped.
        """
        cluster = self._cluster
        now = cluster.clock.monotonic
        next_skip_at = inf
        for node_id in node_ids:
            peer = cluster.peers.get(node_id)
            if peer is None:
                continue
            silent_at = self._peer_silent_at(peer, since)
            if now >= silent_at:
                self.ids.add(peer.node)
            else:
                next_skip_at = min(next_skip_at, silent_at)
        if cluster.doubts.is_awaited_by(Waiter.SUBSCRIBE):
            overdue_at = self._dials_overdue_at(since)
            if now >= overdue_at:
                cluster.doubts.on_timed_out(Waiter.SUBSCRIBE)
            else:
                next_skip_at = min(next_skip_at, overdue_at)
        return next_skip_at

    def awaited_until(self, node: str, since: float) -> float:
        """Return when a wait that began at `since` gives up on `node`.

        `node` is the id of a peer, or the endpoint of a pending dial.
        """
        peer = self._cluster.peers.get(NodeId(node))
        if peer is None:  # a dial
            was_skipped = node in self._cluster.doubts.outlasting(Waiter.SUBSCRIBE)
            return -inf if was_skipped else self._dials_overdue_at(since)
        return -inf if node in self.ids else self._peer_silent_at(peer, since)

    def _peer_silent_at(self, peer: KnownPeer, since: float) -> float:
        # Any frame shows that the peer is only busy. Without a link it has not got the question.
        heard_at = max(since, peer.heard_at) if peer.linked else since
        limit_at = since + max(self._cluster.config.resume_s, SILENT_S)
        return min(heard_at + self.patience_s(), limit_at)

    def _dials_overdue_at(self, since: float) -> float:
        # Under load, each admission shows that the dials are only slow.
        return max(since, self._last_busy_admission_at) + self.patience_s()

    def on_admitted(self) -> None:
        if self.is_under_load():
            self._last_busy_admission_at = self._cluster.clock.monotonic

    def forget(self, node_id: NodeId) -> None:
        """Stop skipping a peer, because it has answered or was purged."""
        self.ids.discard(node_id)
