"""Warnings about the nodes that do not answer, and so are absent from a command's result."""

from typing import Final

from crdtpubsub import (
    Node,
    Peer,
)
from crdtpubsub._api.for_integrations import runtime_of
from crdtpubsub.cli.cluster_options import expects_peers
from crdtpubsub.cli.output import notify
from crdtpubsub.cli.session import Session

RUN_DOCTOR: Final = "run `crdtpubsub doctor` with the same options to find out why"


def warn_if_alone(node: Node, session: Session, waited_s: float) -> None:
    """Print a warning unless the node is connected to another one, or one has come and gone."""
    peers = node.peers()
    a_peer_has_gone = runtime_of(node).lookups.peers_ever_admitted() > len(peers)
    if not a_peer_has_gone and not any(peer.linked for peer in peers):
        advice = RUN_DOCTOR if expects_peers(session.args) else f"if you expect one, {RUN_DOCTOR}"
        session.warn_once(f"no other node has answered in the first {waited_s:g} s; {advice}")


def warn_of_unresponsive(node: Node) -> int:
    """Name the nodes that others know and that this one cannot reach; return how many."""
    unresponsive = [peer for peer in node.peers() if not peer.linked and peer.state != "down"]
    for peer in unresponsive:
        notify(f"node {peer.name!r} at {peer.endpoint} does not answer")
    # `overdue_owners` adds the dialled endpoints where a process runs, but has never answered. Such
    # a node is no peer, so its name is unknown, and `names_of` describes the endpoint instead.
    named = {peer.endpoint for peer in node.peers()}
    unnamed = [x for x in runtime_of(node).lookups.overdue_owners() if x not in named]
    for place in runtime_of(node).lookups.names_of(unnamed):
        notify(f"the node at {place} does not answer")
    return len(unresponsive) + len(unnamed)


def warn_of_omitted(node: Node) -> None:
    """Name every node that may run and is missing from a listing, also a hidden one."""
    for description in omitted_nodes(node).values():
        notify(f"{description} does not answer, so the result may be incomplete")


def omitted_nodes(node: Node) -> dict[str, str]:
    """Describe the nodes that may run and do not answer, by endpoint."""
    lookups = runtime_of(node).lookups
    by_endpoint = {x: info.name if info else "" for x, info in lookups.unanswered_nodes().items()}
    by_endpoint |= {peer.endpoint: peer.name for peer in running_peers(node) if not peer.linked}
    descriptions = {}
    for endpoint, name in sorted(by_endpoint.items()):
        who = f"node {name!r}" if name else "the node"
        place = lookups.describe_endpoint(endpoint)
        descriptions[endpoint] = f"{who} at {place}"
    return descriptions


def running_peers(node: Node) -> list[Peer]:
    """Return the peers without those that are dead, or whose successor answers in their place."""
    peers = node.peers()
    answering = {peer.endpoint for peer in peers if peer.linked}

    def has_ended(peer: Peer) -> bool:
        if peer.linked or peer.state == "alive":
            return False
        is_dead = peer.state == "down" and runtime_of(node).lookups.has_ended(peer.node)
        return is_dead or peer.endpoint in answering

    return [peer for peer in peers if not has_ended(peer)]
