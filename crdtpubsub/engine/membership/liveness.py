"""SWIM's message exchange: direct and indirect probes, suspicions, refusals and purging.

    A -> T   PROBE(nonce)                    every probe interval, one peer in turn
    T -> A   ACK(nonce)
    no answer in time:
    A -> H   PROBE_FOR(nonce, T)             to three helpers, those with a link to T first
    H -> T   PROBE(own nonce) ; T -> H ACK
    H -> A   RELAYED_ACK(nonce, T, info)     or no info, and whether T refused H
    H has no link to T:
    H -> G   PROBE_FOR(own nonce, T, through A)    G relayed T's last ack to H

This node suspects a peer only after its own probe failed or its own connection was refused.
"""

from __future__ import annotations

from dataclasses import dataclass

from crdtpubsub.engine.effects import Cause, Release
from crdtpubsub.engine.membership.allowance import PROBE_FOR_COST
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.membership.peers import Peer, PeerState, Sign
from crdtpubsub.names import NodeId
from crdtpubsub.wire.limits import RELAYS_MAX
from crdtpubsub.wire.messages import (
    Accuse,
    Ack,
    Departed,
    Facts,
    NodeInfo,
    Probe,
    ProbeFor,
    RelayedAck,
    Taken,
)

__all__ = ["Liveness"]

INFOS_PER_PROBE = 6
NEWS_S = 10.0
"""For this long after a change, a probe piggybacks `INFOS_PER_PROBE` node infos, and later only
one. They would otherwise be two thirds of the traffic on an idle link."""
CANDIDATE_SILENCES_MAX = 3
CANDIDATE_NONCES_MAX = 1024
ACCUSED_PROBE_S = 0.5
RELAYING_MAX = 1024
DOUBTED_MAX = 2  # extra probes in a round


@dataclass(slots=True)
class _Relay:
    """A probe that this node runs for `asker`, directly and through `helper`."""

    asker: NodeId
    nonce: int
    target: NodeId
    helper: NodeId | None
    ends: float


class Liveness:
    """Turns timeouts, acks and refused connections into peer state changes."""

    def __init__(self, cluster: Cluster, now: float) -> None:
        self._cluster = cluster
        self._detector = cluster.detector
        self._probe_at = now + cluster.config.probe_interval_s * cluster.rng.random()
        self._relays: dict[int, _Relay] = {}  # by the nonce of this node's probe
        self._candidate_nonces: dict[int, NodeId] = {}
        self._accused_at: dict[NodeId, float] = {}
        self._housekeeping_at = now
        self._fewer_to_ask = False  # a helper was lost since the last tick

    # ---------------------------------------------------------------- probing

    def probe(self, peer: Peer, now: float) -> None:
        """Probe a peer: directly if it has a link, otherwise indirectly at once."""
        nonce = self._detector.probe(peer.node, now)
        if nonce is None:
            return
        if peer.linked:
            self._cluster.send([peer.node], Probe(nonce, self._some_infos(peer.node, now)))
        else:
            self._detector.ask_others_now(peer.node, now)

    def _some_infos(self, but: NodeId, now: float) -> tuple[NodeInfo, ...]:
        cluster = self._cluster
        node_ids = [node_id for node_id in cluster.up() if node_id != but]
        several = INFOS_PER_PROBE if now - cluster.news_at < NEWS_S else 1
        some = cluster.rng.sample(node_ids, min(several, len(node_ids)))
        return tuple(cluster.peers[node_id].info for node_id in sorted(some))

    def _ask_others(self, nonce: int, target: NodeId) -> None:
        """Probe `target` indirectly, preferring the helper that relayed its last ack.

        If a single node bridges a partition, a random choice would rarely find that node.
        """
        cluster = self._cluster
        peer = cluster.peers.get(target)
        helpers = [p.node for p in cluster.reachable() if p.node != target]
        chosen: list[NodeId] = []
        if peer is not None and peer.relayed_by in helpers:
            chosen.append(peer.relayed_by)
        rest = [node_id for node_id in helpers if node_id not in chosen]
        wanted = max(cluster.config.indirect_probes - len(chosen), 0)
        chosen += cluster.rng.sample(rest, min(wanted, len(rest)))
        if chosen:
            cluster.counters["indirect"] += 1
            self._detector.asked(nonce, chosen)
            if peer is not None and cluster.me.node in peer.refused_by:
                # the helpers may never have met the target
                cluster.send(chosen, Facts((peer.info,)))
            cluster.send(chosen, ProbeFor(nonce, target))

    # ---------------------------------------------------------------- incoming messages

    def on_probe(self, probe: Probe, sender: NodeId, now: float) -> None:
        """Acknowledge a probe and learn the piggybacked node infos."""
        self._cluster.send([sender], Ack(probe.nonce, self._cluster.me))
        for info in probe.infos:
            self._cluster.learn_indirectly(info, info.node, sender, now)

    def on_ack(self, ack: Ack, sender: NodeId, now: float) -> None:
        """Complete a probe, and relay the ack if another peer requested the probe."""
        cluster = self._cluster
        if ack.info.node != sender:
            return
        relay = self._relays.pop(ack.nonce, None)
        if relay is not None and relay.target == sender:
            cluster.send([relay.asker], RelayedAck(relay.nonce, sender, ack.info))
        elif self._detector.answered(ack.nonce, now, direct=True) != sender:
            return  # late or unsolicited
        cluster.proved_by = sender
        cluster.verified(ack.info, now)

    def on_probe_for(self, request: ProbeFor, sender: NodeId, now: float) -> None:
        """Probe a target for `sender`; without a working link, forward the request."""
        cluster = self._cluster
        peer = cluster.peers.get(request.target)
        candidate = cluster.candidates.get(request.target)
        known = peer is not None or (candidate is not None and candidate.info is not None)
        refused = self._has_refused(request.target)
        allowance = cluster.peers[sender].allowance
        busy = len(self._relays) >= RELAYING_MAX or not allowance.allows(now)
        if not busy:  # or a burst would leave a debt that outlasts it
            allowance.spend(PROBE_FOR_COST)
        if not known or refused or busy:
            no = RelayedAck(request.nonce, request.target, None, refused)
            cluster.send([sender], no)
            if request.target in cluster.departed:
                cluster.send([sender], Departed((request.target,)))
            return
        helper = None if peer is None else self._next_hop(peer, request, sender)
        nonce = cluster.rng.getrandbits(63) | 1
        wait_s = cluster.config.probe_timeout_max_s * (1 if helper is None else 2)
        self._relays[nonce] = _Relay(sender, request.nonce, request.target, helper, now + wait_s)
        # Without a link nothing is sent, but the relay stays open to report a refused dial.
        cluster.send([request.target], Probe(nonce))
        if helper is not None:
            cluster.counters["relayed_on"] += 1
            through = (*request.through, sender)
            cluster.send([helper], ProbeFor(nonce, request.target, through))

    def _has_refused(self, node_id: NodeId) -> bool:
        """Return whether a peer or an unverified peer refused this node's connection."""
        cluster = self._cluster
        peer, candidate = cluster.peers.get(node_id), cluster.candidates.get(node_id)
        if peer is not None:
            return cluster.me.node in peer.refused_by
        if candidate is None or candidate.info is None:
            return False
        # A refusal is reported once, perhaps before a peer names the node: its HELLO came first.
        link = cluster.links.get(candidate.info.endpoint)
        return candidate.refused or (link is not None and node_id in link.refusers)

    def _next_hop(self, peer: Peer, request: ProbeFor, sender: NodeId) -> NodeId | None:
        """Return the next hop for a probe request: the helper that relayed the last ack.

        Return None if the peer is linked and its last ack was direct: that link works or will
        report a failure. A request goes to at most one node and never revisits one, so forwarding
        terminates. The ack always originates at the target, however long the path is.
        """
        helper = None if peer.relayed_by is None else self._cluster.peers.get(peer.relayed_by)
        if (
            helper is None
            or not helper.linked
            or not helper.up
            or (peer.linked and not peer.indirect_acks)
        ):
            return None
        passed = (sender, self._cluster.me.node, *request.through)
        if helper.node in passed or len(request.through) >= RELAYS_MAX:
            return None
        return helper.node

    def on_relayed_ack(self, answer: RelayedAck, sender: NodeId, now: float) -> None:
        """Handle the result of an indirect probe. A relayed ack proves the target alive."""
        cluster = self._cluster
        if answer.info is not None and answer.info.node != answer.target:
            return
        relay = self._relays.get(answer.nonce)
        if relay is not None:
            # After a negative result keep waiting: this node's own link may still bring an ack, and
            # the helper's refusal does not count as this node's.
            if answer.info is not None and (relay.helper, relay.target) == (sender, answer.target):
                del self._relays[answer.nonce]
                cluster.send([relay.asker], RelayedAck(relay.nonce, relay.target, answer.info))
                cluster.verified(answer.info, now, relayed_by=sender)
            return
        if answer.info is None:
            peer = cluster.peers.get(answer.target)
            if answer.refused and peer is not None:
                self._refused_too(peer, sender, now)
            elif self._has_refused(answer.target) and self._detector.ask_again(
                answer.nonce, sender
            ):
                cluster.send([sender], ProbeFor(answer.nonce, answer.target))
            return
        wanted = self._candidate_nonces.pop(answer.nonce, None)
        asked = wanted or self._detector.answered(answer.nonce, now, direct=False)
        if asked == answer.target:
            cluster.verified(answer.info, now, relayed_by=sender)

    def on_accuse(self, accuse: Accuse, sender: NodeId, now: float) -> None:
        """Refute a suspicion of this node, or probe the suspect. Never adopt the suspicion."""
        cluster = self._cluster
        if accuse.target == cluster.me.node:
            if accuse.incarnation >= cluster.me.incarnation and now - cluster.refuted_at >= 1.0:
                cluster.refuted_at = now
                cluster.counters["refuted"] += 1
                self._detector.degrade_health()
                cluster.raise_incarnation()
            return
        peer = cluster.peers.get(accuse.target)
        if peer is None or accuse.incarnation < peer.info.incarnation:
            return
        cluster.news_at = now
        self._detector.confirm(accuse.target, sender, now)
        last = self._accused_at.get(accuse.target, float("-inf"))
        if peer.up and now - last >= ACCUSED_PROBE_S:
            self._accused_at[accuse.target] = now
            self.probe(peer, now)

    def on_departed(self, departed: Departed, now: float) -> None:
        """Apply relayed goodbyes, except for linked peers, which would send their own."""
        cluster = self._cluster
        for node_id in departed.nodes:
            peer = cluster.peers.get(node_id)
            if peer is not None and not peer.linked:
                cluster.counters["goodbye_relayed"] += 1
                cluster.goodbye(node_id, now)

    def on_taken(self, taken: Taken, sender: NodeId, now: float) -> None:
        """Release link credit, and treat TAKEN as an ack: a probe may be queued behind data."""
        cluster = self._cluster
        peer = cluster.peers[sender]
        link = cluster.links.get(peer.endpoint)
        if link is None or not peer.linked or link.link != taken.link:
            return
        cluster.out.append(Release(peer.endpoint, taken.link, taken.seq))
        cluster.verified(peer.info, now)

    # ---------------------------------------------------------------- connection events

    def link_lost(self, node_id: NodeId | None, now: float) -> None:
        """Probe a peer at once because its connection broke."""
        peer = None if node_id is None else self._cluster.peers.get(node_id)
        if peer is not None and peer.up:
            self.probe(peer, now)

    def refused(self, endpoint: str, now: float) -> None:
        """Handle a refused connection, on the first dial or right after a link broke."""
        cluster = self._cluster
        cluster.book.refused(endpoint)
        if (link := cluster.links.get(endpoint)) is not None:
            link.refused, link.refusers = True, (link.guest, *link.owed)
            if link.spare:
                cluster.disconnect(endpoint)  # no node has returned
        for candidate in cluster.candidates.values():
            if candidate.info is not None and candidate.info.endpoint == endpoint:
                candidate.refused = True
        for peer in cluster.at(endpoint):
            if not peer.up or peer.linked or peer.refusal_exempt:
                continue
            peer.refused_by.add(cluster.me.node)
            if peer.new:
                continue  # never linked: the advertised endpoint may be wrong
            cluster.move(peer, Sign.REFUSED, now)
            self.probe(peer, now)
            self._detector.ask_others_now(peer.node, now)
            if len(peer.refused_by) > 1:
                cluster.move(peer, Sign.REFUSED_TWICE, now)
        for nonce, relay in list(self._relays.items()):
            if self._has_refused(relay.target):
                del self._relays[nonce]
                cluster.send([relay.asker], RelayedAck(relay.nonce, relay.target, None, True))
        self._give_up_refused(now)

    def _refused_too(self, peer: Peer, by: NodeId, now: float) -> None:
        peer.refused_by.add(by)
        if self._cluster.me.node in peer.refused_by and not peer.refusal_exempt:
            self._cluster.move(peer, Sign.REFUSED_TWICE, now)

    def _give_up_refused(self, now: float) -> None:
        """Declare the peers that refused this node down, if no helper is left to ask.

        Processes that die together are reported one by one, so the last report decides for all. A
        peer whose link has just broken counts as a helper until it refuses or becomes suspect.
        """
        cluster = self._cluster
        up = [peer for peer in cluster.peers.values() if peer.up]
        if any(peer.linked or peer.state is PeerState.ALIVE for peer in up):
            return
        for peer in up:
            if cluster.me.node in peer.refused_by and not peer.refusal_exempt:
                cluster.move(peer, Sign.REFUSED_TWICE, now)

    # ---------------------------------------------------------------- as a `LinkObserver`

    def link_changed(self, peer: Peer, now: float) -> None:
        """If the link to `peer` broke, cancel its probe and replace it as a helper."""
        del now
        if not peer.linked:
            # The peer may have answered just before it died. That ack would undo the refusal.
            self._detector.cancel_probe(peer.node)
            self._helper_lost(peer.node)

    def replaced(self, node_id: NodeId) -> None:
        """Do nothing: `link_changed` has handled the loss."""

    def purged(self, node_id: NodeId, cause: Cause) -> None:
        """Remove a purged peer as a helper; it may have been the last one."""
        del cause
        self._helper_lost(node_id)

    def _helper_lost(self, node_id: NodeId) -> None:
        self._detector.lost_helper(node_id)
        self._fewer_to_ask = True

    # ---------------------------------------------------------------- time

    def slept(self, now: float) -> None:
        """Mark all peers down, because this node was paused beyond the suspicion timeout."""
        for node_id in self._cluster.up():
            self._cluster.move(self._cluster.peers[node_id], Sign.SLEPT, now)
        for link in self._cluster.links.values():
            link.hello_at = now

    def tick(self, now: float) -> None:
        """Send the periodic probes, handle timeouts, and purge long-down peers."""
        cluster = self._cluster
        if now >= self._probe_at:
            late_s = now - self._probe_at
            if late_s > cluster.config.probe_interval_s:
                self._detector.degrade_health()  # this node runs late, so suspect others later
            self._probe_at = now + cluster.config.probe_interval_s
            target = self._detector.next_target(cluster.up())
            suspects = [p.node for p in cluster.peers.values() if p.state is PeerState.SUSPECT]
            # Such a link is redialled unless it answers, and its regular probe may come too late.
            doubted = [p.node for p in cluster.peers.values() if p.only_relayed][:DOUBTED_MAX]
            for node_id in dict.fromkeys([*([target] if target else []), *suspects, *doubted]):
                self.probe(cluster.peers[node_id], now)
        due = self._detector.due(now)
        for nonce, target in due.indirect:
            self._ask_others(nonce, target)
        for target in due.failed:
            if (peer := cluster.peers.get(target)) is not None:
                cluster.move(peer, Sign.PROBE_FAILED, now)
        for target in due.expired:
            if (peer := cluster.peers.get(target)) is not None:
                cluster.move(peer, Sign.EXPIRED, now)
        if self._fewer_to_ask or due.failed:
            self._fewer_to_ask = False
            self._give_up_refused(now)
        if now >= self._housekeeping_at:
            self._housekeeping_at = now + 0.2
            self._housekeeping(now)

    def next_deadline(self) -> float:
        """Return when `tick` is next due."""
        if self._fewer_to_ask:
            return float("-inf")
        # Without open relays, housekeeping can share the wake-up of the next probe.
        keeping = self._housekeeping_at + 0.5
        if self._relays:
            ends = min([relay.ends for relay in self._relays.values()])
            keeping = min(keeping, max(ends, self._housekeeping_at))
        return min(self._probe_at, self._detector.next_deadline(), keeping)

    def _housekeeping(self, now: float) -> None:
        cluster = self._cluster
        for nonce, relay in list(self._relays.items()):
            if now >= relay.ends:
                del self._relays[nonce]
                peer = cluster.peers.get(relay.target)
                refused = peer is not None and cluster.me.node in peer.refused_by
                no = RelayedAck(relay.nonce, relay.target, None, refused)
                cluster.send([relay.asker], no)
        for candidate in list(cluster.candidates.values()):
            if now >= candidate.probe_at:
                self._probe_candidate(candidate.node, now)
        for node_id in [node_id for node_id, until in cluster.left.items() if now >= until]:
            del cluster.left[node_id]
        kept_s = cluster.config.forget_after_s
        for node_id in [node_id for node_id, at in cluster.departed.items() if now - at >= kept_s]:
            del cluster.departed[node_id]
        for node_id in [x for x, at in self._accused_at.items() if now - at >= ACCUSED_PROBE_S]:
            del self._accused_at[node_id]
        for nonce in [n for n, x in self._candidate_nonces.items() if x not in cluster.candidates]:
            del self._candidate_nonces[nonce]
        cluster.inbound.forget_strangers(cluster.peers)
        for peer in [p for p in cluster.peers.values() if p.state is PeerState.DOWN]:
            after_s = cluster.config.forget_after_s
            if peer.replaced:
                after_s = cluster.config.suspicion_min_s(len(cluster.peers) + 1)
            if now - peer.down_since >= after_s:
                cluster.purge(peer, remember=True)

    def _probe_candidate(self, node_id: NodeId, now: float) -> None:
        cluster = self._cluster
        candidate = cluster.candidates[node_id]
        if candidate.silences >= CANDIDATE_SILENCES_MAX:
            del cluster.candidates[node_id]
            if candidate.info is not None:
                cluster.disconnect_if_idle(candidate.info.endpoint)
            return
        candidate.silences += 1
        candidate.probe_at = now + cluster.config.hello_interval_s
        if candidate.reported_by is not None:
            nonce = cluster.rng.getrandbits(63) | 1
            self._candidate_nonces[nonce] = node_id
            if len(self._candidate_nonces) > CANDIDATE_NONCES_MAX:  # abandon the oldest probe
                del self._candidate_nonces[next(iter(self._candidate_nonces))]
            cluster.send([candidate.reported_by], ProbeFor(nonce, node_id))
