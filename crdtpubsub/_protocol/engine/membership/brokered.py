"""Applies the events of a broker to the peers: outages, and the nodes that it finds or loses.

The broker takes the place of a seed. Its first roll, the list of nodes from
`_transport/broker/roster.py`, takes the place of the seed's WELCOME.

A node without a listening socket has a via:// endpoint (`is_via`), and learns nothing about its
peers while it lacks the broker. So it treats an outage as a pause of its own, a *standstill*: it
halts `clock.now`, on which the timeouts for peers run. No peer is then hidden, and no link has to
be renewed. `clock.monotonic` keeps running, and after `Config.resume_s` the node hides all peers.

To the other nodes, that outage is a pause too. A peer that is absent at the broker becomes a
suspect, so new jobs avoid it. Like any suspect, it is hidden only when the suspicion runs out. A
node that starts meanwhile waits for it: see `absent_dials.py`.

A node that is far from the broker reconnects slowly. So its suspicion grows by its reconnect
time (`reconnect_times.py`), whether it alone has lost the broker, or this node has too.
"""

from math import inf
from typing import Final

from crdtpubsub._protocol.engine.effects import BlockLinks, GapCause
from crdtpubsub._protocol.engine.events import NodesFound
from crdtpubsub._protocol.engine.membership import absent_dials
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.discovery import BROKER_RECONNECT_S
from crdtpubsub._protocol.engine.membership.doubts import dial_of
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerEvent, PeerState
from crdtpubsub.names import NodeId, is_via

UNNOTICED_S: Final = 10.0
"""A lost connection to the broker may have been half-open for this long before that was noticed."""


class Brokered:
    """The state of this node's connection to its broker."""

    def __init__(self, cluster: Cluster) -> None:
        self.connected = False
        self.has_roll = False
        self.recovered_at = -inf
        """By this monotonic time, the peers have reconnected too. Infinite during an outage."""
        self._cluster = cluster
        self._was_lost = False  # there has been an outage, or a failed attempt to connect
        self._hide_peers_at = inf  # monotonic

    def start(self, label: str) -> None:
        """Use the broker of this name. Call after `Cluster.start`, before the first event."""
        cluster = self._cluster
        cluster.broker = label
        cluster.discovery.expect_roll(label)
        if is_via(cluster.me.endpoint):  # such a node can learn its cluster only from the broker
            cluster.discovery.set_seeds([label], cluster.me.endpoint)

    @property
    def is_cut_off(self) -> bool:
        """Whether this node has lost the broker, and has no direct link. Needs no lock."""
        cluster = self._cluster
        if self.connected or not cluster.broker:
            return False
        peers = list(cluster.peers.values())  # a copy, because another thread may change the table
        linked = [peer.endpoint for peer in peers if peer.linked]
        return all(map(cluster.is_brokered, linked))

    def has_lost(self, node_id: NodeId) -> bool:
        """Return whether a peer is hidden, and absent at a broker that this node reaches."""
        peer = self._cluster.peers.get(node_id)
        return self.connected and peer is not None and peer.off_broker and not peer.up

    def on_connected(self) -> None:
        self._end_standstill()
        self.connected = True
        cluster = self._cluster
        if self._was_lost:  # a publisher may have started and exited during the outage
            cluster.gaps.signal_to_clients(GapCause.BROKER)
            reconnect_s = BROKER_RECONNECT_S + cluster.discovery.reconnect_times.longest_s
            self.recovered_at = cluster.clock.monotonic + reconnect_s
            cluster.discovery.on_broker_back(cluster.broker)

    def on_lost(self) -> None:
        cluster = self._cluster
        clock = cluster.clock
        was_connected = self.connected
        self.connected = False
        self._was_lost = True
        self.recovered_at = inf
        has_seen_cluster = self.has_roll or cluster.growth.admissions > 0
        knows_no_cluster = is_via(cluster.me.endpoint) and not has_seen_cluster
        cluster.discovery.on_broker_lost(cluster.broker, knows_no_cluster=knows_no_cluster)
        if not was_connected:  # only an attempt to connect has failed
            return
        cluster.out.append(BlockLinks(tuple(filter(cluster.is_brokered, cluster.links))))
        # A hidden peer gets a gap on reconnecting. Cancel that for the peers that were hidden just
        # now: they seemed down only because this node's own connection was dead already.
        for peer in cluster.peers.values():
            if clock.now - peer.down_since < UNNOTICED_S:
                peer.cancel_gap()
        if is_via(cluster.me.endpoint):
            self._begin_standstill()

    def _begin_standstill(self) -> None:
        """Halt the local clock, and withdraw the suspicions that the outage may have caused."""
        cluster = self._cluster
        clock = cluster.clock
        self._hide_peers_at = clock.monotonic + cluster.config.resume_s
        clock.set_halted(halted=True)
        cluster.discovery.on_clock_halted()
        for peer in cluster.peers.values():
            peer.on_own_outage()
            if peer.state is PeerState.SUSPECT:
                cluster.detector.cancel_suspicion(peer.node)
                cluster.transition(peer, PeerEvent.HEARD, clock.now)

    def tick(self) -> None:
        """Wait for distant peers after an outage. Hide all if it has lasted for `resume_s`."""
        cluster = self._cluster
        if self.connected and cluster.clock.monotonic < self.recovered_at:
            for node_id in cluster.detector.suspects():
                peer = cluster.peers[node_id]
                if self._reconnect_s(peer) and not peer.off_broker:  # it may still be logging in
                    self._restart_suspicion(peer)
        if cluster.clock.monotonic >= self._hide_peers_at:
            self._end_standstill()
            for peer in [*cluster.peers.values()]:
                peer.on_off_broker()
                cluster.transition(peer, PeerEvent.CUT_OFF, cluster.clock.now)

    def _end_standstill(self) -> None:
        self._hide_peers_at = inf
        self._cluster.clock.set_halted(halted=False)

    def on_found(self, found: NodesFound) -> None:
        """Dial the nodes that the broker has found. A `complete` list is a roll."""
        cluster = self._cluster
        discovery = cluster.discovery
        now = cluster.clock.now
        room = max(0, cluster.config.peers_max - len(cluster.peers))
        new = [endpoint for endpoint in found.endpoints if self._is_worth_dialling(endpoint)][:room]
        if found.complete:
            self.has_roll = True
        if cluster.doubts.keeps_log:
            for endpoint in new:
                discovery.on_named(endpoint)
        if found.complete:
            discovery.on_roll(
                cluster.broker,
                is_empty=not found.endpoints,
                after_outage=self._was_lost,
                listens=not is_via(cluster.me.endpoint),
            )
        if found.late:
            discovery.on_reconnected_node()
        for endpoint in new:
            if endpoint in cluster.links:
                continue
            link = cluster.links.connect(endpoint)
            if link is None:
                continue
            link.begin_trial(now + cluster.links.first_answer_timeout_s())
            ran_before_this_node = found.late or found.complete
            is_too_late_for_log = not cluster.doubts.keeps_log or discovery.has_outlasted_log
            if ran_before_this_node and is_too_late_for_log:
                cluster.gaps.flag_when_admitted(endpoint)

    def _is_worth_dialling(self, endpoint: str) -> bool:
        cluster = self._cluster
        if endpoint in cluster.links.own_addresses or not cluster.may_dial(endpoint):
            return False
        if any(peer.up for peer in cluster.at(endpoint)):
            return False
        _, _, node_id = endpoint.rpartition("/")  # a via:// endpoint ends with the node id
        said_goodbye = node_id in cluster.former.left
        return not said_goodbye

    def on_absent(self, endpoint: str) -> None:
        """Suspect a peer that the broker has lost. It may reconnect, so its messages stay held."""
        cluster = self._cluster
        now = cluster.clock.now
        if (link := cluster.links.get(endpoint)) is not None:
            link.on_process_gone()
        dial = cluster.doubts.get(dial_of(endpoint))
        if dial is not None:  # the node there has not answered this one yet
            dial.on_absent()
            absent_dials.ask_a_peer(cluster)
        else:
            absent_dials.expect_no_answer(cluster, endpoint)
        for peer in cluster.at(endpoint):
            # If another node has relayed the peer's acks while this one had no link to it, the peer
            # runs and has a direct link to that node. Its absence is then no reason to suspect it.
            answers_through_others = peer.relayed.suggests_firewall
            if answers_through_others:
                continue
            was_absent = peer.off_broker and peer.state is PeerState.SUSPECT
            peer.on_off_broker()
            cluster.transition(peer, PeerEvent.ABSENT, now)
            if not was_absent:
                cluster.detector.confirm_fully(peer.node, now)
                if reconnect_s := self._reconnect_s(peer):
                    self._restart_suspicion(peer, longer_by_s=reconnect_s)

    def _reconnect_s(self, peer: KnownPeer) -> float:
        cluster = self._cluster
        if not cluster.is_brokered(peer.endpoint):
            return 0.0
        return cluster.discovery.reconnect_times.of(peer.endpoint)

    def _restart_suspicion(self, peer: KnownPeer, *, longer_by_s: float = 0.0) -> None:
        cluster = self._cluster
        until = cluster.clock.now + cluster.config.suspicion_min_s(1) + longer_by_s
        cluster.detector.extend_suspicion(peer.node, until)
