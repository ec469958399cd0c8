"""Turns a node that has answered this one into a peer, and keeps its node info current.

The rule: only the node's own answer counts, directly or through a relay. Such an answer also
overrides the stored node info, which may be forged or corrupted.

The answer is a WELCOME in the handshake, an *ack* of a probe, or a FRAME_ACK for this node's
frames. An ack is *relayed* if another node, the *helper*, has probed the node on behalf of this
one.
"""

from math import inf

from crdtpubsub._protocol.engine.membership import departures, unverified
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import Admitted, KnownPeer, PeerEvent, PeerState
from crdtpubsub._protocol.wire.messages import NodeInfo, Welcome
from crdtpubsub.names import NodeId

INCARNATION_JUMP_MAX = 2**20
"""The largest plausible jump of an incarnation: one increment a second for 12 days."""


def verified(
    cluster: Cluster,
    info: NodeInfo,
    now: float,
    *,
    relayed_by: NodeId | None = None,
    welcome: Welcome | None = None,
) -> None:
    """Handle proof that a node is alive: admit the node, or mark it alive again.

    `relayed_by` is the helper that passed the proof on, or None if the node answered directly.
    """
    said_goodbye = info.node in cluster.former.left
    if said_goodbye or info.node == cluster.me.node:
        return
    unverified_peer = cluster.unverified_peers.pop(info.node, None)
    peer = cluster.peers.get(info.node)
    if peer is None:
        if not _make_room(cluster, info):
            return
        peer = _admit(cluster, info, now, welcome, relayed=relayed_by is not None)
    if welcome is not None:
        peer.on_welcome(welcome)
    _reconcile(cluster, peer, info, now, relayed=relayed_by is not None)
    if not peer.up and cluster.may_dial(peer.endpoint):
        cluster.links.connect(peer.endpoint)  # a peer that was down for long has no link
    if relayed_by is not None:
        cluster.review(peer)
    peer.on_ack(now, relayed_by)
    if unverified_peer is not None and unverified_peer.info is not None:
        # Gossip may have named another endpoint than the peer has. Then drop the link to that one.
        cluster.disconnect_if_idle(unverified_peer.info.endpoint)
    cluster.detector.clear(peer.node)
    cluster.transition(peer, PeerEvent.VERIFIED, now)
    if unverified_peer is not None:
        unverified.dial_waiting(cluster, now)  # a dial is complete, so another may begin


def _admit(
    cluster: Cluster, info: NodeInfo, now: float, welcome: Welcome | None, *, relayed: bool
) -> KnownPeer:
    """Add a node as an alive peer, dial it, and report it."""
    peer = _add_peer(cluster, info, now, welcome)
    if not relayed:
        cluster.growth.on_direct_admission(now)
    if cluster.may_dial(info.endpoint):
        cluster.links.connect(info.endpoint)
    if relayed:
        peer.on_admitted_through_relay()
        cluster.counters["relay_admitted"] += 1
    _compare_names(cluster, peer)
    cluster.listener.admitted(peer)
    cluster.report_state(peer)
    return peer


def _add_peer(
    cluster: Cluster, info: NodeInfo, now: float, welcome: Welcome | None = None
) -> KnownPeer:
    """Enter a peer into the tables of the cluster, and hold publications until it has a link."""
    peer = KnownPeer(info.node, info, Admitted(cluster.growth.count_admission()))
    cluster.review(peer)
    cluster.peers[info.node] = peer
    if welcome is not None:
        peer.on_first_welcome(welcome)
    cluster.directory.put(info)
    cluster.clear_up_cache()
    # The node may be a purged peer that has reconnected.
    cluster.links.address_book.discard(info.endpoint)
    cluster.former.forgotten.pop(info.node, None)
    cluster.hidden_strangers.forget(info.node)
    replay_since = cluster.discovery.replay_since(peer)
    cluster.holds.begin(peer, now, replay_since)
    has_gap = cluster.gaps.flag_if_owed(peer)
    if replay_since < inf or has_gap:
        peer.on_found_preexisting()
    cluster.discovery.on_admitted(peer)  # only now, because this may complete the view
    cluster.gaps.signal_if_isolation_ends(peer, now)
    return peer


def restore(cluster: Cluster, node_id: NodeId, now: float) -> KnownPeer | None:
    """Return a purged node to the table, as down, because a frame from it has arrived.

    A process that was paused for longer than `Config.forget_after_s` does not know that it was
    purged, and its publications must still be delivered.
    """
    info = cluster.former.forgotten.get(node_id)
    if info is None or not _make_room(cluster, info):
        return None
    cluster.counters["restored"] += 1
    peer = _add_peer(cluster, info, now)
    peer.on_restored(now)
    cluster.listener.admitted(peer)
    return peer


def _compare_names(cluster: Cluster, new: KnownPeer) -> None:
    """Report a duplicate node name, which is harmless but may confuse operators.

    A restarted process is no duplicate, because the link to its predecessor broke earlier.
    """
    named = cluster.directory.named(new.name)
    others = [cluster.peers[node_id] for node_id in named if node_id != new.node]
    same = [peer for peer in others if peer.linked and peer.state is PeerState.ALIVE]
    if same or new.name == cluster.me.name:
        other = min([peer.node for peer in same], default=cluster.me.node)
        cluster.report("same_name", f"node {other} is also named {new.name}", subject=new.node)


def _make_room(cluster: Cluster, info: NodeInfo) -> bool:
    """Purge a down peer if the table is full; return whether another peer can be admitted."""
    if len(cluster.peers) < cluster.config.peers_max:
        return True
    down = [peer for peer in cluster.peers.values() if peer.state is PeerState.DOWN]
    if down:
        longest = min(down, key=lambda peer: (peer.down_since, peer.node))
        cluster.report("peers_replaced", subject=longest.node)
        departures.purge(cluster, longest, remember=True)
        return True
    about = (
        f"node {info.name} at {info.endpoint} is not admitted: this node knows "
        f"{len(cluster.peers)} others, the limit of Config.peers_max"
    )
    cluster.report("peers_full", about, subject=info.node)
    cluster.discovery.end_dial(info.endpoint)
    cluster.disconnect_if_idle(info.endpoint)
    return False


def _reconcile(
    cluster: Cluster, peer: KnownPeer, info: NodeInfo, now: float, *, relayed: bool
) -> None:
    """Update the stored node info from an ack, which is fresh and authoritative.

    A node never lowers its incarnation. So repeated acks with a lower one mean that the stored info
    was forged.

        the ack's incarnation   a direct ack is adopted   a relayed ack is adopted
        higher                  always                    if the jump is plausible
        equal                   if its info differs       never
        lower                   if that is repeated       likewise, if the peer has no link
    """
    if info.incarnation >= peer.info.incarnation:
        # A FRAME_ACK has no node info, so the caller passes the stored one, which confirms nothing.
        if info is not peer.info:
            peer.on_incarnation_confirmed()
        if relayed:
            learn(cluster, peer, info, now)
        elif info != peer.info:  # at an equal incarnation, the stored info was corrupted
            _adopt(cluster, peer, info, now)
        return
    if relayed and peer.linked:
        return  # a linked peer can correct its info by direct acks
    if peer.on_older_ack():
        cluster.counters["fact_undone"] += 1
        _adopt(cluster, peer, info, now)


def learn(cluster: Cluster, peer: KnownPeer, info: NodeInfo, now: float) -> None:
    """Adopt a peer's own node info if the incarnation is higher and plausible."""
    ahead = info.incarnation - peer.info.incarnation
    if ahead > INCARNATION_JUMP_MAX:
        cluster.counters["fact_refused"] += 1
    elif ahead > 0:
        _adopt(cluster, peer, info, now)


def _adopt(cluster: Cluster, peer: KnownPeer, info: NodeInfo, now: float) -> None:
    """Store new node info, and move the link if the endpoint has changed."""
    old = peer.info
    if info.endpoint != old.endpoint and not cluster.may_dial(info.endpoint):
        return
    cluster.directory.drop(old)
    peer.adopt(info)
    cluster.directory.put(info)
    if info.endpoint != old.endpoint:
        cluster.links.review(old.endpoint)
        cluster.unlink(peer, now)
        cluster.links.connect(info.endpoint)
        cluster.disconnect_if_idle(old.endpoint)
    cluster.listener.info_changed(peer, old, cluster.clock.monotonic)
