"""Forgets the nodes that have said goodbye, or have been down for long.

The rule: a goodbye is final, and silence is not. This module writes the three tables of
`cluster.former`, each by node id:

    table       has                            for               so that this node
    left        any node that said goodbye     `goodbye_kept_s`  ignores its late frames, and
                                               (a minute)        stale gossip about it
    departed    peers that said goodbye        `forget_after_s`  can pass the goodbye on to
                                               (20 minutes)      peers that missed it
    forgotten   peers purged after silence     no time limit     restores it at its next frame

So the goodbye of a peer enters both `left` and `departed`. A *stranger* is a node that is not a
peer, and its goodbye enters only `left`.
"""

from collections.abc import Callable

from crdtpubsub._protocol.engine.effects import Cause
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerEvent, PeerState
from crdtpubsub._protocol.wire.limits import RELAYS_MAX
from crdtpubsub._protocol.wire.messages import Nodes
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.names import NodeId

LEFT_STRANGERS_MAX = 4096
"""`former.left` accepts the goodbye of a stranger only while it has fewer entries than this. So
strangers cannot crowd out the goodbyes of peers."""
LEFT_MAX = 2 * LEFT_STRANGERS_MAX
DEPARTED_MAX = 4096
FORGOTTEN_MAX = 256
"""The sizes of the three tables. A full table evicts its oldest entry."""


def goodbye(cluster: Cluster, node_id: NodeId, now: float) -> None:
    """Purge a node that shut down, and remember its goodbye."""
    unverified_peer = cluster.unverified_peers.pop(node_id, None)
    peer = cluster.peers.get(node_id)
    cluster.former.forgotten.pop(node_id, None)
    if peer is not None or len(cluster.former.left) < LEFT_STRANGERS_MAX:
        cluster.former.left.pop(node_id, None)  # keeps the table in the order of its times
        until = now + cluster.config.goodbye_kept_s
        put_bounded(cluster.former.left, node_id, until, LEFT_MAX)
    if peer is not None:
        put_bounded(cluster.former.departed, node_id, now, DEPARTED_MAX)
        peer.on_sign_of_life()  # even if it was absent at the broker, it was not killed
        cluster.transition(peer, PeerEvent.GOODBYE, now)
        purge(cluster, peer, remember=False)
    elif unverified_peer is not None and unverified_peer.info is not None:
        cluster.discovery.end_dial(unverified_peer.info.endpoint)
        cluster.disconnect_if_idle(unverified_peer.info.endpoint)


def relay_goodbyes(cluster: Cluster, peer: KnownPeer) -> None:
    """Send a peer that is linked again the goodbyes that it may have missed.

    Those are the goodbyes since its link broke, and those of the `goodbye_kept_s` before that.
    """
    since = peer.unlinked_at - cluster.config.goodbye_kept_s
    gone = [node_id for node_id, at in cluster.former.departed.items() if at >= since]
    for start in range(0, len(gone), RELAYS_MAX):
        cluster.send([peer.node], Nodes(left=tuple(gone[start : start + RELAYS_MAX])))


def forget_expired(cluster: Cluster, now: float) -> None:
    """Drop old goodbyes, and purge the peers that have been down for long."""
    former = cluster.former
    kept_s = cluster.config.forget_after_s
    _drop_expired(former.left, lambda until: now >= until)
    _drop_expired(former.departed, lambda goodbye_at: now - goodbye_at >= kept_s)
    cluster.inbound.forget_strangers(cluster.peers, former.forgotten)
    cluster.hidden_strangers.expire(now)
    cluster.holds.expire(now)
    for peer in [p for p in cluster.unhealthy() if p.state is PeerState.DOWN]:
        after_s = kept_s
        if peer.replaced:  # another process answers at its endpoint, so wait only a few seconds
            after_s = cluster.config.suspicion_min_s(len(cluster.peers) + 1)
        if now - peer.down_since >= after_s:
            purge(cluster, peer, remember=True)


def _drop_expired(times: dict[NodeId, float], is_expired: Callable[[float], bool]) -> None:
    """Drop the expired entries of a table that is in the order of its times."""
    expired: list[NodeId] = []
    for node_id, time in times.items():
        if not is_expired(time):
            break
        expired.append(node_id)
    for node_id in expired:
        del times[node_id]


def purge(cluster: Cluster, peer: KnownPeer, *, remember: bool) -> None:
    """Delete a peer from every table of this node. With `remember`, allow it to reconnect.

    Its endpoint then enters the address book, whose entries this node dials in turn. If the peer
    has not ended, `former.forgotten` also keeps its node info.
    """
    cluster.counters["purged"] += 1
    has_ended = peer.replaced or cluster.has_refused(peer.node)
    if remember and not has_ended:
        put_bounded(cluster.former.forgotten, peer.node, peer.info, FORGOTTEN_MAX)
        cluster.discovery.on_given_up(peer.endpoint)
    del cluster.peers[peer.node]
    cluster.directory.drop(peer.info)
    cluster.clear_up_cache()
    cluster.unverified_peers.pop(peer.node, None)
    for other in cluster.peers.values():
        other.forget_reports_by(peer.node)
    cluster.links.forget_aliases(peer.node)
    cluster.detector.forget(peer.node)
    cluster.inbound.forget(peer.node)
    cluster.gaps.on_purged(peer)
    cluster.holds.on_purged(peer)
    cluster.disconnect_if_idle(peer.endpoint)
    if remember and peer.endpoint not in cluster.links and cluster.may_dial(peer.endpoint):
        cluster.links.address_book.add(peer.endpoint)
    said_goodbye = peer.state is PeerState.LEFT
    cause = Cause.OP if said_goodbye else Cause.NODE_DOWN  # OP: its clients left on purpose
    cluster.listener.purged(peer.node, cause)
    cluster.link_observer.purged(peer.node)
