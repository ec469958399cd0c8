"""Fast path for a frame that holds only publications, and arrives in order from a known peer."""

from __future__ import annotations

from crdtpubsub.engine.effects import DeliverRun
from crdtpubsub.engine.membership.peers import PeerState
from crdtpubsub.engine.replication.replication import Replication
from crdtpubsub.wire.messages import Frame, Publications

__all__ = ["accept_publications"]


def accept_publications(
    replication: Replication, frame: Frame, size_bytes: int, now: float
) -> DeliverRun | None:
    """Account for the frame and return its delivery; for any other frame change nothing."""
    header, record = frame.header, frame.messages[0] if len(frame.messages) == 1 else None
    sender, cluster = header.sender, replication.cluster
    peer = cluster.peers.get(sender)
    if type(record) is not Publications or peer is None or peer.state is not PeerState.ALIVE:
        return None
    if header.to != cluster.me.node or peer.refused_by:
        return None
    scope, count = replication.scopes.get(record.scope), len(record.payloads)
    clients = () if scope is None else scope.router.route(record.channel).clients
    if not clients or not cluster.inbound.record_in_order(header, count, size_bytes, now):
        return None
    peer.heard = True
    cluster.counters["publications_received"] += count
    return DeliverRun(sender, record.channel, record.payloads, clients)
