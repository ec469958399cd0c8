"""The part of a VIEW by which a node tells new peers about its own unanswered dials.

A starting node cannot name the nodes behind its own unanswered seeds. So a peer that relies on its
list keeps a row `BEHIND_SEED` until those seeds have answered or refused. The same holds for the
nodes that are redialling a restarted seed. The rule: a node reports only its own dials. Passed
on, a report could circle among seeds and never end.
"""

from typing import Final

from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.doubts import Reason
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, is_same_host
from crdtpubsub._protocol.wire.messages import VIEW_AWAITS_SEEDS
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.names import NodeId, is_name

LISTENERS_MAX: Final = 1024
"""A peer that is dropped from the listeners still gets answers to its polls."""


class DialReports:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._discovery = cluster.discovery
        self._listeners: dict[NodeId, int] = {}  # the number of admissions at its WELCOME

    def flag_for_welcome(self, guest: NodeId, endpoint: str) -> int:
        if all(seed == endpoint for seed in self._discovery.missing_seeds()):
            return 0
        if guest not in self._listeners:
            put_bounded(self._listeners, guest, self._cluster.growth.admissions, LISTENERS_MAX)
        return VIEW_AWAITS_SEEDS

    def has_news_for(self, peer: KnownPeer) -> bool:
        return peer.node in self._listeners or bool(self.given_up(peer))

    def due_listeners(self) -> list[NodeId]:
        """Return the linked peers that wait for this node's seeds, once those have answered."""
        if not self._listeners or self._discovery.missing_seeds():
            return []
        return [*filter(self._cluster.link_of, self._listeners)]

    def on_awaited_by_peer(self, peer: NodeId, seeds: tuple[str, ...]) -> None:
        unknown = [seed for seed in seeds if not self._knows_first_hand(seed)]
        self._discovery.on_seeds_of(peer, unknown)

    def _knows_first_hand(self, endpoint: str) -> bool:
        cluster = self._cluster
        is_dialled = (
            endpoint in self._discovery.seeds.configured or endpoint in cluster.links.own_addresses
        )
        return is_dialled or any(peer.linked for peer in cluster.at(endpoint))

    def given_up(self, peer: KnownPeer) -> tuple[str, ...]:
        """Name only endpoints of the host of both nodes, where no partition can be the cause."""
        if not is_same_host(peer.endpoint, self._cluster.me.endpoint):
            return ()
        endpoints = filter(is_name, self._discovery.given_up)
        return tuple([endpoint for endpoint in endpoints if is_same_host(endpoint, peer.endpoint)])

    def awaited(self) -> tuple[str, ...]:
        # The peer's messages may be younger than this node's timeout, which proves nothing.
        seeds = [*self._discovery.missing_seeds(), *sorted(self._discovery.seeds.timed_out)]
        return tuple([seed if is_name(seed) else Reason.DIAL.value for seed in seeds])

    def admitted_since_welcome(self, peer: NodeId) -> list[NodeId]:
        return self._cluster.admitted_since(self._listeners.get(peer, 0))

    def on_reported(self, peer: NodeId) -> None:
        if not self._discovery.missing_seeds():
            self._listeners.pop(peer, None)
