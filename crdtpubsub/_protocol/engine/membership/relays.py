"""The helper's side of an indirect probe.

The asker A wants to know whether the target T is alive. This node is the helper H, and calls each
request that it works on a *relay*.

    A -> H   PROBE_FOR(nonce, T)
    H -> T   PROBE(H's nonce)
    T -> H   ACK(H's nonce, T's node info)
    H -> A   RELAYED_ACK(nonce, T, T's node info)

If H cannot probe T, or gets no ack in time, it sends a *negative answer*: a RELAYED_ACK without
node info, which says whether T has refused H's connection. An ack that arrives after the timeout is
still relayed.

H may have no link to T, or get T's acks only through other nodes. H then also asks the *next hop*
G, the node that relayed T's last ack to H. The field `through` lists the earlier askers, so that
the request does not return to one of them:

    H -> G   PROBE_FOR(H's nonce, T, through=[A])
"""

from math import inf
from typing import Final

from msgspec import Struct

from crdtpubsub._protocol.engine.membership.allowance import PROBE_FOR_COST
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.wire.limits import RELAYS_MAX
from crdtpubsub._protocol.wire.messages import NodeInfo, Nodes, Probe, ProbeFor, RelayedAck
from crdtpubsub.names import NodeId

RELAYING_MAX: Final = 1024
"""The most open relays, and the most timed-out relays that are kept for a late ack."""
LATE_PEER_HELPERS: Final = 8
"""A peer that answers late is probed for others by about this many nodes, whatever the size of the
cluster. All nodes ask about such a peer. If each helper probed it, it might never catch up."""


class _Relay(Struct):
    """A probe that this node runs for `asker`, directly and through `next_hop`."""

    asker: NodeId
    asker_nonce: int
    target: NodeId
    next_hop: NodeId | None
    times_out_at: float


class Relays:
    """The probes that this node runs for other nodes, by the nonce of its own probe."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._open: dict[int, _Relay] = {}
        self._overdue: dict[int, _Relay] = {}  # answered negatively; oldest first

    def __contains__(self, nonce: int) -> bool:
        return nonce in self._open or nonce in self._overdue

    def on_probe_for(self, request: ProbeFor, sender: NodeId, now: float) -> None:
        """Probe a target for `sender`; without a working link, forward the request."""
        cluster = self._cluster
        peer = cluster.peers.get(request.target)
        unverified_peer = cluster.unverified_peers.get(request.target)
        has_endpoint = peer is not None or (
            unverified_peer is not None and unverified_peer.info is not None
        )
        refused = cluster.has_refused(request.target)
        allowance = cluster.peers[sender].allowance
        busy = len(self._open) >= RELAYING_MAX or not allowance.refill(cluster.clock.monotonic)
        if not busy:  # charging rejected requests would leave a debt long after a burst
            allowance.spend(PROBE_FOR_COST)
        if not has_endpoint or refused or busy:
            negative = RelayedAck(request.nonce, request.target, info=None, refused=refused)
            cluster.send([sender], negative)
            if request.target in cluster.former.departed:  # the sender has missed its goodbye
                cluster.send([sender], Nodes(left=(request.target,)))
            return
        if cluster.is_observer:
            peer = None  # it probes nobody for others, but still reports a refused connection
        next_hop = None if peer is None else self._next_hop(peer, request, sender)
        nonce = cluster.rng.getrandbits(63)
        hops = 1 if next_hop is None else 2
        self._open[nonce] = _Relay(
            asker=sender,
            asker_nonce=request.nonce,
            target=request.target,
            next_hop=next_hop,
            times_out_at=now + cluster.detector.timeout_max_s(request.target) * hops,
        )
        # Even if no PROBE is sent, the relay can end early: `answer_all` passes on the ack of an
        # earlier probe, and `report_refusals` passes on a refused connection.
        if peer is not None and self._reserve_probe(peer, now):
            cluster.send([peer.node], Probe(nonce))
        if next_hop is not None:
            cluster.counters["relayed_on"] += 1
            through = (*request.through, sender)
            cluster.send([next_hop], ProbeFor(nonce, request.target, through))

    def _reserve_probe(self, peer: KnownPeer, now: float) -> bool:
        """Return whether to send a PROBE: the peer is linked, and its backoff allows one now.

        Only about `LATE_PEER_HELPERS` random nodes probe a peer whose last ack was late, or is
        still missing. A peer that is far behind has not sent its first late ack yet.
        """
        cluster = self._cluster
        is_behind = cluster.detector.is_late(peer.node) or peer.probing.awaits_ack
        helpers = len(cluster.up())
        has_too_many_helpers = is_behind and helpers > LATE_PEER_HELPERS
        if has_too_many_helpers and cluster.rng.random() * helpers > LATE_PEER_HELPERS:
            return False
        return peer.reserve_probe(now, cluster.config.probe_interval_s)

    def _next_hop(self, peer: KnownPeer, request: ProbeFor, sender: NodeId) -> NodeId | None:
        """Return the next hop for a probe request: the helper that relayed the last ack.

        Return None if the peer is linked and its last ack was direct: that link works or will
        report a failure. A request goes to at most one node and never revisits one, so forwarding
        terminates. The ack always originates at the target, however long the path is.
        """
        answers_directly = peer.linked and not peer.relayed.count
        if peer.relayed.helper is None or answers_directly:
            return None
        helper = self._cluster.peers.get(peer.relayed.helper)
        if helper is None or not (helper.linked and helper.up):
            return None
        passed = (sender, self._cluster.me.node, *request.through)
        if helper.node in passed or len(request.through) >= RELAYS_MAX:
            return None
        return helper.node

    def relay_ack(self, nonce: int, info: NodeInfo, sender: NodeId) -> bool:
        """Relay the ack of node `info`; return False if no relay waits for it from `sender`."""
        relay = self._open.get(nonce) or self._overdue.get(nonce)
        if relay is None or info.node != relay.target or self._cluster.is_observer:
            return False
        if sender not in (relay.target, relay.next_hop):
            return False
        self._close(nonce)
        self._cluster.send([relay.asker], RelayedAck(relay.asker_nonce, relay.target, info))
        return True

    def answer_all(self, info: NodeInfo) -> None:
        """Close all relays for node `info`, which has just acknowledged a probe."""
        for nonce, relay in [*self._open.items(), *self._overdue.items()]:
            if relay.target == info.node:
                self.relay_ack(nonce, info, info.node)

    def report_refusals(self) -> None:
        """Close the relays whose target has refused this node, and inform their askers."""
        for nonce, relay in [*self._open.items(), *self._overdue.items()]:
            if self._cluster.has_refused(relay.target):
                if nonce in self._open:
                    self._answer_negatively(relay)
                self._close(nonce)

    def _close(self, nonce: int) -> None:
        self._open.pop(nonce, None)
        self._overdue.pop(nonce, None)

    def _answer_negatively(self, relay: _Relay) -> None:
        refused = self._cluster.has_refused(relay.target)
        negative = RelayedAck(relay.asker_nonce, relay.target, info=None, refused=refused)
        self._cluster.send([relay.asker], negative)

    def expire(self, now: float) -> None:
        """Answer the relays that timed out, and drop those that no asker waits for any more."""
        for nonce, relay in list(self._open.items()):
            if now >= relay.times_out_at:
                self._overdue[nonce] = self._open.pop(nonce)
                self._answer_negatively(relay)
        if self._overdue:
            # A late ack helps the asker for as long as its suspicion of the target can last.
            kept_s = self._cluster.config.suspicion_max_s(len(self._cluster.peers) + 1)
            for nonce, relay in list(self._overdue.items()):
                if len(self._overdue) > RELAYING_MAX or now >= relay.times_out_at + kept_s:
                    del self._overdue[nonce]

    def next_deadline(self) -> float:
        if not self._open:
            return inf
        return min([relay.times_out_at for relay in self._open.values()])
