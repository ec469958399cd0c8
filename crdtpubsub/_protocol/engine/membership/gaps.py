"""Reports possible losses that their publisher cannot report.

A publisher usually flags a gap when it reaches the receiver again. But a short-lived one may start
and exit while the receiver is unreachable. Another node, or the receiver itself, must infer that.
"""

from collections.abc import Callable, Mapping
from typing import Final

from crdtpubsub._protocol.engine.effects import Effect, FlagGap, GapCause, ReplayMissed, SignalGap
from crdtpubsub._protocol.engine.membership.discovery import Discovery
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerState
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId

PARTITION_MIN_S: Final = 1.0
"""A peer that refuses connections after a shorter silence has just crashed on a busy machine."""

OWED_MAX: Final = 1024


class Gaps:
    def __init__(
        self,
        *,
        config: Config,
        peers: Mapping[NodeId, KnownPeer],
        discovery: Discovery,
        emit: Callable[[Effect], None],
    ) -> None:
        self._config = config
        self._peers = peers
        self._discovery = discovery
        self._emit = emit
        self._owed: dict[str, None] = {}
        self._owed_to_older_peers = False
        self._has_older_peer = False

    def signal_to_clients(self, cause: GapCause) -> None:
        self._emit(SignalGap(cause))

    def flag_when_admitted(self, id_or_endpoint: str) -> None:
        put_bounded(self._owed, id_or_endpoint, None, OWED_MAX)

    def flag(self, node_id: NodeId) -> None:
        if node_id in self._peers:
            self._emit(FlagGap(node_id))
        else:
            self.flag_when_admitted(node_id)

    def flag_if_owed(self, new_peer: KnownPeer) -> bool:
        """Flag a gap if a peer may have missed messages before its admission; return whether."""
        discovery = self._discovery
        published = discovery.published()
        missed_replay_log = published > 0 and discovery.was_missed(new_peer)
        is_older = discovery.start_times.ran_long_before(new_peer)
        self._has_older_peer |= is_older
        is_owed = (
            missed_replay_log
            or new_peer.node in self._owed
            or new_peer.endpoint in self._owed
            or (is_older and self._owed_to_older_peers)
        )
        self._owed.pop(new_peer.node, None)
        self._owed.pop(new_peer.endpoint, None)
        if is_owed:
            self._emit(FlagGap(new_peer.node))
        if missed_replay_log and discovery.is_new_seed:  # it redialled in time, so that is a loss
            self._emit(ReplayMissed(new_peer.node, published))
        return is_owed

    def signal_if_isolation_ends(self, new_peer: KnownPeer, now: float) -> None:
        if not any(peer.up for peer in self._peers.values() if peer is not new_peer):
            for peer in self._peers.values():
                self._signal_if_partitioned(peer, now)

    def signal_if_long_pause(self, stopped_s: float) -> None:
        """Signal a gap if peers may have hidden this node while its clock stood still."""
        # The clock stops up to 0.6 s late, but a peer needs 0.65 s before its suspicion begins.
        if stopped_s >= self._config.suspicion_min_s(nodes=1):
            self.signal_to_clients(GapCause.PAUSE)

    def on_ended(self, peer: KnownPeer, now: float) -> None:
        # A restarted seed knows no peers until they redial it. A publisher that came and went in
        # that time has reached none of them.
        if self._discovery.may_be_restarted_seed and not self._has_older_peer:
            self._owed_to_older_peers = True
        self._signal_if_partitioned(peer, now)

    def on_purged(self, peer: KnownPeer) -> None:
        if peer.state is not PeerState.LEFT:
            self.flag_when_admitted(peer.node)

    def _signal_if_partitioned(self, peer: KnownPeer, now: float) -> None:
        """Stand in for a peer that would flag a gap after a partition, but may never reconnect."""
        since = peer.probing.take_failed_at()
        if since is not None and now - since >= PARTITION_MIN_S:
            self.signal_to_clients(GapCause.PARTITION)
