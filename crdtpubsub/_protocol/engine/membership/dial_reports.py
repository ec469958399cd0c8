"""The record DIALS, by which a node tells new peers about its own unanswered dials.

A starting node cannot name the nodes behind its own unanswered seeds. So a peer that relies on its
list keeps a row `BEHIND_SEED` until those seeds have answered or refused. The same holds for the
nodes that are redialling a restarted seed. The rule: a node reports only its own dials. Passed
on, a report could circle among seeds and never end.
"""

from __future__ import annotations

from typing import Final

from crdtpubsub._protocol.engine.membership.allowance import STATS_COST
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.doubts import Reason
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, is_same_host
from crdtpubsub._protocol.engine.membership.view_exchange import ViewExchange
from crdtpubsub._protocol.wire.messages import VIEW_AWAITS_SEEDS, Dials
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.names import NodeId, is_name

LISTENERS_MAX: Final = 1024
"""A peer that is dropped from the listeners still gets answers to its polls."""


class DialReports:
    def __init__(self, cluster: Cluster, views: ViewExchange) -> None:
        self._cluster = cluster
        self._discovery = cluster.discovery
        self._views = views
        self._listeners: dict[NodeId, int] = {}  # the number of admissions at its WELCOME

    def flag_for_welcome(self, guest: NodeId, endpoint: str) -> int:
        if all(seed == endpoint for seed in self._discovery.missing_seeds()):
            return 0
        if guest not in self._listeners:
            put_bounded(self._listeners, guest, self._cluster.growth.admissions, LISTENERS_MAX)
        return VIEW_AWAITS_SEEDS

    def on_linked(self, peer: KnownPeer) -> None:
        if peer.node in self._listeners or self._given_up(peer):
            self._report(peer)

    def on_doubts_changed(self) -> None:
        if self._listeners and not self._discovery.missing_seeds():
            for node_id in [*filter(self._cluster.link_of, self._listeners)]:
                self._report(self._cluster.peers[node_id])

    def on_dials(self, dials: Dials, sender: NodeId, now: float) -> None:
        cluster = self._cluster
        if not dials.reply:
            if cluster.check_allowance(sender, cluster.clock.monotonic):
                cluster.peers[sender].allowance.spend(STATS_COST)
                self._report(cluster.peers[sender])
            return
        for endpoint in dials.given_up:
            self._discovery.on_given_up_by_peer(endpoint)
        if sender in self._discovery.peers_behind_seeds():
            self._views.meet(dials.known, sender, now)
            unknown = [seed for seed in dials.awaited if not self._knows_first_hand(seed)]
            self._discovery.on_seeds_of(sender, unknown)

    def _knows_first_hand(self, endpoint: str) -> bool:
        cluster = self._cluster
        is_dialled = (
            endpoint in self._discovery.seeds.configured or endpoint in cluster.links.own_addresses
        )
        return is_dialled or any(peer.linked for peer in cluster.at(endpoint))

    def _given_up(self, peer: KnownPeer) -> tuple[str, ...]:
        """Name only endpoints of the host of both nodes, where no partition can be the cause."""
        if not is_same_host(peer.endpoint, self._cluster.me.endpoint):
            return ()
        endpoints = filter(is_name, self._discovery.given_up)
        return tuple([endpoint for endpoint in endpoints if is_same_host(endpoint, peer.endpoint)])

    def _report(self, peer: KnownPeer) -> None:
        cluster = self._cluster
        missing = self._discovery.missing_seeds()
        # The peer's messages may be younger than this node's timeout, which proves nothing.
        seeds = [*missing, *sorted(self._discovery.seeds.timed_out)]
        awaited = tuple([seed if is_name(seed) else Reason.DIAL.value for seed in seeds])
        newer = cluster.admitted_since(self._listeners.get(peer.node, 0))
        known = self._views.sample(newer, but=peer.node)
        cluster.send([peer.node], Dials(True, awaited, self._given_up(peer), known))
        if not missing:
            self._listeners.pop(peer.node, None)
