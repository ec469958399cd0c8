"""The nodes that the broker loses before they have answered a starting node.

Such a node may only have lost its connection, and the peers then still list its members. So the
rule is: its dial stays pending for as long as a peer lists members of it. The starting node asks
a peer for its VIEW. For example, W has the only worker:

    0.0 s   W loses the broker
    0.7 s   its peer S suspects it. From now on, the roll of S lacks W
    0.8 s   N starts, and publishes a job. The WELCOME of S names W, so N dials W
    1.1 s   N finds W absent, and asks S. The answer names W, so N keeps waiting
    1.5 s   W reconnects, and gets the job from the replay log

If S hides W instead, N gives up the dial, and reports the replay log as lost. A script that has
just exited is absent too. If it had no members, or S never knew it, N gives it up at once.

S knows only the members in its own scopes. If W and N share a scope that S lacks, S names W in case
it has members there.
"""

from crdtpubsub._protocol.engine.effects import ReplayMissed
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.doubts import Doubt
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerView
from crdtpubsub._protocol.wire.messages import NodeInfo, View, ViewRequest
from crdtpubsub.names import NodeId

# -------------------------------------------------------------------- on a running node


def missing_from_roll(cluster: Cluster) -> list[NodeId]:
    """Return the absent suspects that may have members. A WELCOME names these."""
    absent = [peer for peer in cluster.unhealthy() if peer.up and peer.off_broker]
    return [peer.node for peer in absent if cluster.listener.scopes_with_members(peer)]


def worth_waiting_for(cluster: Cluster, asker: NodeId) -> tuple[NodeInfo, ...]:
    """Return the visible peers that may have members in a scope of this node or of the asker."""
    scopes = {*cluster.me.scopes, *cluster.peers[asker].info.scopes}
    scopes_of = cluster.listener.scopes_with_members
    visible = [peer for peer in cluster.peers.values() if peer.up]
    return tuple([peer.info for peer in visible if scopes.intersection(scopes_of(peer))])


# -------------------------------------------------------------------- on a starting node


def ask_a_peer(cluster: Cluster) -> None:
    """Ask about the absent dials. If no peer can be asked, now or soon, give them up."""
    peers = [peer for peer in cluster.peers.values() if peer.up and peer.has_had_link]
    expects_peers = any(row.is_awaited and not row.is_absent for row in cluster.doubts.unanswered())
    if peers:
        best = _best_informed(peers, set(cluster.me.scopes))
        cluster.send([best.node], ViewRequest(needs_complete=True))
    elif not expects_peers:
        for dial in absent(cluster):
            _give_up(cluster, dial)


def absent(cluster: Cluster) -> list[Doubt]:
    return [row for row in cluster.doubts.unanswered() if row.is_absent]


def _best_informed(peers: list[KnownPeer], scopes: set[str]) -> KnownPeer:
    """Return the oldest of the peers that have the most of these scopes."""
    # A peer that is starting too may not know the absent nodes either.
    running = [peer for peer in peers if peer.admitted.view is PeerView.COMPLETE]
    if not running:
        return min(peers, key=_started_ms)
    shared = {peer.node: len(scopes.intersection(peer.info.scopes)) for peer in running}
    most = max(shared.values())
    return min([peer for peer in running if shared[peer.node] == most], key=_started_ms)


def _started_ms(peer: KnownPeer) -> int:
    return 0 if peer.process is None else peer.process.started_ms


def on_answer(cluster: Cluster, answer: View) -> None:
    """Give up the absent dials that the answer does not name."""
    named = {info.endpoint for info in answer.known}
    for dial in absent(cluster):
        if dial.name not in named:
            _give_up(cluster, dial)
        elif not dial.has_members:
            dial.on_members_reported()
            if reconnect_s := cluster.discovery.reconnect_times.of_absent_stranger_s:
                cluster.doubts.renew(dial, cluster.discovery.patience_s + reconnect_s)


def _give_up(cluster: Cluster, dial: Doubt) -> None:
    endpoint = dial.name
    if dial.has_members and dial.is_hidden:  # the same answer has named it as hidden
        cluster.out.append(ReplayMissed(endpoint))
    cluster.discovery.end_dial(endpoint)
    cluster.gaps.flag_when_admitted(endpoint)
    expect_no_answer(cluster, endpoint)


def expect_no_answer(cluster: Cluster, endpoint: str) -> None:
    """Treat an absent endpoint without a pending dial like one that refuses connections."""
    now = cluster.clock.now
    cluster.hidden_strangers.forget_soon_at(endpoint, now)
    link = cluster.links.get(endpoint)
    if link is None:
        return
    link.on_absent_at_broker()
    if not link.on_trial and not cluster.at(endpoint):  # only a pending dial has kept the link
        link.begin_trial(now + cluster.config.resume_s)
