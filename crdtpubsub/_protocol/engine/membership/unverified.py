"""The nodes that this one knows only from gossip, and dials or probes to verify them.

The rule: another node's word admits nobody. If A names a dead node C to B, then B dials C, gets no
answer, and forgets it. Otherwise C could live on forever, passed from node to node.

An *unverified peer* takes these steps, and an answer at any of them admits it:

1. It waits for one of the `DIALS_MAX` dials.
2. This node dials it.
3. If the handshake makes no progress, the *reporter*, the peer that named it, is asked to probe it.
   After three probes, it is dropped.

Without an endpoint to dial, it starts at step 3. If the ack names one, it goes back to step 1.
"""

from math import inf

from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.discovery import patience_s
from crdtpubsub._protocol.engine.membership.peers import UnverifiedPeer
from crdtpubsub._protocol.wire.messages import NodeInfo
from crdtpubsub.names import NodeId

DIALS_MAX = 32
"""The most concurrent dials of unverified peers. Without a limit, the handshakes of nodes that
start together on few cores queue up until they time out."""


def learn_indirectly(
    cluster: Cluster, info: NodeInfo | None, node: NodeId, reported_by: NodeId, now: float
) -> None:
    """Record a node that a peer named. `info` is None if only the id was named."""
    said_goodbye = node in cluster.former.left
    if said_goodbye or node == cluster.me.node:
        return
    peer = cluster.peers.get(node)
    if peer is not None:
        # The node is a peer already. Ignore `info`: if its incarnation were forged, it could be too
        # high for the peer to ever replace it.
        #
        # If the peer is down, the reporter may still reach it, and probe it for this node.
        if peer.reserve_recheck(reported_by, now):
            cluster.unverified_peers[node] = UnverifiedPeer(
                node, peer.info, reported_by, probe_at=now
            )
        return
    if (known := cluster.unverified_peers.get(node)) is not None:
        if known.info is None and info is not None and cluster.may_dial(info.endpoint):
            known.on_endpoint_learned(info)
            dial_waiting(cluster, now)
        return
    if _is_full(cluster, reported_by):
        cluster.report("candidates_refused", subject=reported_by)
        return
    if info is not None and not cluster.may_dial(info.endpoint):
        info = None
    probe_at = now if info is None else inf
    cluster.unverified_peers[node] = UnverifiedPeer(node, info, reported_by, probe_at)
    if info is not None:
        dial_waiting(cluster, now)


def dial_waiting(cluster: Cluster, now: float) -> None:
    """Dial the unverified peers that wait for their turn, within `DIALS_MAX`.

    The choice is random, or else all nodes would dial the same ones at the same time.
    """
    to_dial = [x for x in cluster.unverified_peers.values() if x.undialled]
    dialling = [x for x in cluster.unverified_peers.values() if x.occupies_dial(now)]
    dials_max = DIALS_MAX // cluster.clock.slowdown
    free = max(0, dials_max - len(dialling))
    if len(to_dial) > free:
        to_dial = cluster.rng.sample(to_dial, free)
    for unverified_peer in to_dial:
        assert unverified_peer.info is not None
        unverified_peer.on_dialled(now + cluster.config.hello_interval_s)
        cluster.links.connect(unverified_peer.info.endpoint)


def prefers_dial(cluster: Cluster, info: NodeInfo, now: float) -> bool:
    """Return whether a node's relayed ack does not admit it, since a dial will probably do that."""
    known = cluster.unverified_peers.get(info.node)
    if known is None or info.node in cluster.peers:
        return False
    if known.info is None and cluster.may_dial(info.endpoint):
        known.on_endpoint_learned(info)
        dial_waiting(cluster, now)
    was_probed_before_dial = known.info is not None and not known.unanswered_probes
    return was_probed_before_dial or is_connecting(cluster, known, now)


def is_connecting(cluster: Cluster, unverified_peer: UnverifiedPeer, now: float) -> bool:
    """Return whether the dial of a new node is under way, so that no relay is needed yet.

    A relayed ack takes two round trips, and would admit each distant node before it has a link.
    """
    if unverified_peer.info is None or unverified_peer.node in cluster.peers:
        return False
    link = cluster.links.get(unverified_peer.info.endpoint)
    return link is not None and link.progress.is_under_way(now, patience_s(cluster.config))


def _is_full(cluster: Cluster, reported_by: NodeId) -> bool:
    """Return whether the table is full, or this peer has filled half of it.

    The share per peer keeps a lying peer from crowding out the others.
    """
    limit = cluster.config.candidates_max
    total = len(cluster.unverified_peers)
    if total >= limit:
        return True
    if total < limit / 2:  # no peer can have filled half of it, so skip the count
        return False
    of_reporter = [x for x in cluster.unverified_peers.values() if x.reported_by == reported_by]
    return len(of_reporter) >= limit / 2
