"""The part of a VIEW by which peers tell a new node whom they have hidden.

The new node then need not wait for those nodes, and can name them in its errors.

A hidden node may be dead, paused, or cut off. If it is on this host, no partition is possible, so a
dial tells the cases apart: a dead node refuses the connection, and a paused one does not answer.
An observer also dials those on other hosts, since it may reach both sides of a partition.
"""

from typing import Final

from msgspec.structs import replace

from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import PeerState, is_same_host
from crdtpubsub._protocol.wire.messages import NodeInfo
from crdtpubsub.names import is_via

NAMED_MAX: Final = 32


def hidden_peers_that_may_run(cluster: Cluster) -> tuple[NodeInfo, ...]:
    infos: list[NodeInfo] = []
    for peer in sorted(cluster.unhealthy(), key=lambda peer: -peer.down_since):
        if peer.state is not PeerState.DOWN or not cluster.may_run(peer.node):
            continue
        if not peer.off_broker:
            infos.append(peer.info)
        elif cluster.is_held(peer.node):  # after its hold, an absent peer has probably ended
            # A script that ends without a goodbye is absent too, and must cause no warnings.
            scopes = cluster.listener.scopes_with_members(peer)
            if scopes:
                infos.append(replace(peer.info, scopes=scopes))
    return tuple(infos[:NAMED_MAX])


def on_report(cluster: Cluster, hidden: tuple[NodeInfo, ...]) -> None:
    """Stop waiting for the named nodes, and dial those on this host."""
    for info in hidden[:NAMED_MAX]:
        if info.node in cluster.peers:
            continue
        cluster.doubts.on_hidden(info.endpoint)
        cluster.gaps.flag_when_admitted(info.node)
        cluster.hidden_strangers.add(info, cluster.clock.now)
        said_goodbye = info.node in cluster.former.left
        endpoint_has_peer = bool(cluster.at(info.endpoint))
        if said_goodbye or endpoint_has_peer:
            continue
        may_be_partitioned = (
            cluster.is_observer and not is_via(info.endpoint) and cluster.may_dial(info.endpoint)
        )
        if may_be_partitioned or is_same_host(info.endpoint, cluster.me.endpoint):
            _watch(cluster, info.endpoint)


def _watch(cluster: Cluster, endpoint: str) -> None:
    """Dial a hidden node, and let `unanswered_processes` list it for at most `Config.resume_s`."""
    until = cluster.clock.now + cluster.config.resume_s
    has_room = len(cluster.links) < len(cluster.peers) + cluster.config.candidates_max
    if has_room:
        cluster.links.connect_speculatively(endpoint, until)
    if (link := cluster.links.get(endpoint)) is not None:
        link.on_hidden_process_reported(until)


def unanswered_processes(cluster: Cluster) -> list[str]:
    """Return the endpoints where a process exists, but has never answered this node.

    They are those of `_watch`, and those that this node dialled in vain when it started.
    """
    now = cluster.clock.now
    endpoints: list[str] = []
    for link in cluster.links.values():
        is_named = now < (link.hidden_process_until or 0.0)
        if is_named and not link.was_answered and not link.refused:
            endpoints.append(link.endpoint)
    return sorted({*endpoints, *cluster.doubts.overdue_processes()})
