"""The live peers that callers skip, because they have sent nothing while a caller waited.

Subscriptions, removals and watches share this set, so that a paused peer delays only the first.
The dials of a starting node follow the table of doubts, and only its brief rows are skipped here.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.doubts import Waiter
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.engine.replication.pace import Pace
from crdtpubsub.names import NodeId

SILENT_S: Final = 0.5
"""In a calm cluster, a peer that sends nothing for this long is skipped. A distant peer gets more
time, as much as it needs to replace a broken connection."""


class SilentPeers:
    def __init__(self, cluster: Cluster, pace: Pace) -> None:
        self._cluster = cluster
        self._pace = pace
        self._last_busy_admission_at = -inf
        self._admitted_at: dict[NodeId, float] = {}
        self.ids: set[NodeId] = set()

    def patience_s(self) -> float:
        """Return for how long a near peer may send nothing before it counts as silent."""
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
        if cluster.doubts.awaited_briefly():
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
            return self._dial_awaited_until(node, since)
        return -inf if node in self.ids else self._peer_silent_at(peer, since)

    def asked_at(self, node_id: NodeId, since: float) -> float:
        """Return the earliest time at which a wait that began at `since` has asked a peer."""
        return max(since, self._admitted_at.get(node_id, since))

    def _dial_awaited_until(self, name: str, since: float) -> float:
        row = next((row for row in self._cluster.doubts.unanswered() if row.name == name), None)
        if row is None or Waiter.SUBSCRIBE in row.outlasted:
            return -inf
        if row.is_brief:
            return self._dials_overdue_at(since)
        return self._cluster.clock.to_monotonic(row.wait_until)

    def _peer_silent_at(self, peer: KnownPeer, since: float) -> float:
        cluster = self._cluster
        asked_at = self.asked_at(peer.node, since)
        # Any frame shows that the peer is only busy. Without a link it has not got the question.
        heard_at = max(asked_at, peer.heard_at) if peer.linked else asked_at
        distance_s = cluster.round_trips.reconnect_s(peer.node)
        limit_at = asked_at + max(cluster.config.resume_s, SILENT_S + distance_s)
        return min(heard_at + self.patience_s() + distance_s, limit_at)

    def _dials_overdue_at(self, since: float) -> float:
        # Under load, each admission shows that the dials are only slow.
        renewed_at = max(since, self._last_busy_admission_at)
        return renewed_at + self.patience_s() + self._cluster.round_trips.longest_s()

    def on_admitted(self, node_id: NodeId) -> None:
        now = self._cluster.clock.monotonic
        self._admitted_at[node_id] = now
        if self.is_under_load():
            self._last_busy_admission_at = now

    def forget(self, node_id: NodeId) -> None:
        """Stop skipping a peer, because it has answered or has ended."""
        self.ids.discard(node_id)

    def on_purged(self, node_id: NodeId) -> None:
        self.forget(node_id)
        self._admitted_at.pop(node_id, None)
