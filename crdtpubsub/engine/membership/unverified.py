"""The nodes that this one knows only from gossip, and dials or probes to verify them.

The rule: another node's word admits nobody. If A names a dead node C to B, then B dials C, gets no
answer, and forgets it. Otherwise C could live on forever, passed from node to node.

Such an unverified peer is also called a *candidate*, and the peer that named it its *reporter*.
The candidate's `probe_at` shows its step:

1. It waits for one of the `DIALS_MAX` dials. `probe_at` is infinite, and `undialled` is true.
2. This node has dialled it, and waits for an answer until `probe_at`.
3. From `probe_at` on, `Liveness` asks the reporter to probe it. Each probe adds one to `silences`,
   and sets `probe_at` to the time of the next. After three probes, the candidate is dropped.

A candidate without an endpoint to dial starts at step 3. An answer at any step admits it.
"""

from __future__ import annotations

from math import inf

from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.membership.peers import UnverifiedPeer
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import NodeInfo

DIALS_MAX = 32
"""The most concurrent dials of candidates. Without a limit, the handshakes of nodes that start
together on few cores queue up until they time out."""


def learn_indirectly(
    cluster: Cluster, info: NodeInfo | None, node: NodeId, reported_by: NodeId, now: float
) -> None:
    """Record a node that a peer named, as a candidate. `info` is None if only the id was named."""
    said_goodbye = node in cluster.former.left
    if said_goodbye or node == cluster.me.node:
        return
    peer = cluster.peers.get(node)
    if peer is not None:
        # The node is a peer already. Ignore `info`: if its incarnation were forged, it could be too
        # high for the peer to ever replace it.
        #
        # If the peer is down, the reporter may still reach it, so add it as a candidate at step 3.
        if peer.reserve_recheck(reported_by, now):
            cluster.candidates[node] = UnverifiedPeer(node, peer.info, reported_by, probe_at=now)
        return
    if (known := cluster.candidates.get(node)) is not None:
        if known.info is None and info is not None and cluster.may_dial(info.endpoint):
            known.info = info  # a digest had named only the id
            known.probe_at = inf  # go back to step 1
            dial_candidates(cluster, now)
        return
    if _candidates_full(cluster, reported_by):
        cluster.report("candidates_refused", subject=reported_by)
        return
    if info is not None and not cluster.may_dial(info.endpoint):
        info = None
    probe_at = now if info is None else inf  # step 3 or step 1
    cluster.candidates[node] = UnverifiedPeer(node, info, reported_by, probe_at)
    if info is not None:
        dial_candidates(cluster, now)


def dial_candidates(cluster: Cluster, now: float) -> None:
    """Move candidates from step 1 to step 2, within `DIALS_MAX`.

    The choice is random, or else all nodes would dial the same candidates at the same time.
    """
    pending = [c for c in cluster.candidates.values() if now < c.probe_at]
    to_dial = [c for c in pending if c.undialled]
    # `pending` has candidates at all three steps. Only those at step 2 occupy a dial, unless their
    # endpoint has refused the connection.
    dialling = [c for c in pending if not (c.undialled or c.silences or c.refused)]
    dials_max = DIALS_MAX // cluster.clock.slowdown
    free = max(0, dials_max - len(dialling))
    if len(to_dial) > free:
        to_dial = cluster.rng.sample(to_dial, free)
    for candidate in to_dial:
        assert candidate.info is not None
        candidate.probe_at = now + cluster.config.hello_interval_s
        cluster.links.connect(candidate.info.endpoint)


def _candidates_full(cluster: Cluster, reported_by: NodeId) -> bool:
    """Return whether the candidate table is full, or this peer has filled half of it.

    The share per peer keeps a lying peer from crowding out the others.
    """
    limit = cluster.config.candidates_max
    total = len(cluster.candidates)
    if total >= limit:
        return True
    if total < limit / 2:  # no peer can have filled half of it, so skip the count
        return False
    of_reporter = [c for c in cluster.candidates.values() if c.reported_by == reported_by]
    return len(of_reporter) >= limit / 2
