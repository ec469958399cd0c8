"""Exchanges views with the peers: whom each node knows, and whether that list is complete."""

from collections.abc import Sequence
from heapq import nsmallest
from math import inf
from typing import Final

from crdtpubsub._protocol.engine.membership import absent_dials, hidden_reports, unverified
from crdtpubsub._protocol.engine.membership.allowance import STATS_COST
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.dial_reports import DialReports
from crdtpubsub._protocol.engine.membership.doubts import (
    Evidence,
    Key,
    Reason,
    Wait,
    dial_of,
)
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.engine.membership.seed_answers import Answer
from crdtpubsub._protocol.wire.messages import (
    VIEW_AWAITS_SEEDS,
    NodeInfo,
    View,
    ViewRequest,
    Welcome,
)
from crdtpubsub.names import NodeId

KNOWN_MAX = 32
"""Maximum number of peers named in a WELCOME. Without a limit, a node that joins a thousand others
would receive a million entries. Even with the longest node infos, the list fits into one frame."""
KNOWN_OVERLOADED_MAX = 12
"""`KNOWN_MAX` for an overloaded node. A newcomer gets such a random sample from each peer, so the
probability that none of them names a given node is only e**-12."""

POLL_SHARE: Final = 0.1
"""The shortest interval between two questions about the view, as a share of the node's age."""

POLLED_AGAIN_MAX: Final = 2
"""The most seeds that one poll asks again. If all nodes are seeds, more would overload them."""


class ViewExchange:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._discovery = cluster.discovery
        self._doubts = cluster.doubts
        self.dial_reports = DialReports(cluster)
        self._poll_at = -inf
        self._polled_at: dict[NodeId, float] = {}

    # ---------------------------------------------------------------- learning

    def on_welcome(self, endpoint: str, welcome: Welcome) -> None:
        """End the dial that a WELCOME answers, and expect the nodes that it names."""
        discovery = self._discovery
        sender = welcome.info.node
        was_dialled = self._doubts.get(dial_of(endpoint)) is not None
        is_seed = endpoint in discovery.seeds.configured
        is_needed_seed = is_seed and self._doubts.keeps_log
        if was_dialled or is_needed_seed:
            discovery.end_dial(endpoint)
            self._expect((welcome.info, *welcome.known))
        if is_needed_seed and sender not in self._cluster.peers:
            discovery.expect_list_of(sender)
        if is_seed:
            at_first_dial = was_dialled and not discovery.seeds.was_unavailable(endpoint)
            discovery.on_seed_welcome(welcome, at_first_dial=at_first_dial)
        relies_on_list = (
            was_dialled or is_needed_seed
        ) and discovery.seeds.best is Answer.INCOMPLETE
        if relies_on_list and welcome.flags & VIEW_AWAITS_SEEDS:
            progress = self._cluster.links[endpoint].progress
            discovery.expect_seeds_of(sender, progress.handshake_s(discovery.patience_s))

    def on_named(self, infos: Sequence[NodeInfo], sender: NodeId) -> None:
        """Expect the nodes that a seed has admitted during its handshake with this one."""
        if self._doubts.get(Key(Reason.SEED_LIST, sender)):
            self._expect(infos)

    def on_view(self, view: View, sender: NodeId, now: float) -> None:
        hidden_reports.on_report(self._cluster, view.hidden)
        for endpoint in view.given_up:
            self._discovery.on_given_up_by_peer(endpoint)
        if sender in self._discovery.peers_behind_seeds():
            self.meet(view.known, sender, now)
            self.dial_reports.on_awaited_by_peer(sender, view.awaited)
        if not view.complete:
            return
        absent_dials.on_answer(self._cluster, view)
        if sender in self._discovery.seeds.starting:
            self.meet(view.known, sender, now)
            self._discovery.on_answer(Answer.COMPLETE)

    def meet(self, named: Sequence[NodeInfo], named_by: NodeId, now: float) -> None:
        self._expect(named)
        for info in named:
            unverified.learn_indirectly(self._cluster, info, info.node, named_by, now)

    def _expect(self, named: Sequence[NodeInfo]) -> None:
        """Add a pending dial for each node in `named` that this node does not know yet."""
        cluster = self._cluster
        for info in named:
            known = info.node in cluster.peers or info.node in cluster.former.left
            link = cluster.links.get(info.endpoint)
            # The node has ended if its endpoint refuses connections, or leads to this node.
            gone = info.endpoint in cluster.links.own_addresses or (
                link is not None and link.refused
            )
            if not (known or gone) and cluster.may_dial(info.endpoint):
                cluster.discovery.on_named(info.endpoint, info.node)

    # ---------------------------------------------------------------- asking

    def poll_if_due(self, now: float) -> None:
        """Ask the seeds whether they are complete, and a peer about overdue and absent nodes."""
        cluster = self._cluster
        if not self._doubts.keeps_log or now < self._poll_at:
            return
        self._poll_at = now + (now - self._discovery.started_at) * POLL_SHARE
        cluster.send(self._seeds_to_poll(now), ViewRequest(needs_complete=True))
        others = set(self._discovery.peers_behind_seeds())
        rows = [x for x in self._doubts.unanswered() if x.key.reason is not Reason.BEHIND_SEED]
        if any(row.evidence is Evidence.NAMED and row.wait is Wait.OVERDUE for row in rows):
            peers = [peer.node for peer in cluster.reachable()]
            others.update(cluster.rng.sample(peers, min(1, len(peers))))  # whom has it hidden?
        cluster.send(others, ViewRequest())
        if any(row.is_absent for row in rows):
            absent_dials.ask_a_peer(cluster)

    def _seeds_to_poll(self, now: float) -> list[NodeId]:
        """Return the starting seeds that were never asked, and a few others in turn."""
        seeds = self._discovery.seeds.starting
        asked = [seed for seed in seeds if seed in self._polled_at]
        due = [seed for seed in seeds if seed not in self._polled_at]
        due += nsmallest(POLLED_AGAIN_MAX, asked, key=lambda seed: self._polled_at[seed])
        self._polled_at.update(dict.fromkeys(due, now))
        return due

    # ---------------------------------------------------------------- answering

    def on_linked(self, peer: KnownPeer) -> None:
        is_new = peer.is_first_meeting
        has_hidden = is_new and bool(hidden_reports.hidden_peers_that_may_run(self._cluster))
        if has_hidden or self.dial_reports.has_news_for(peer):
            self._send_view(peer)

    def on_doubts_changed(self) -> None:
        for node_id in self.dial_reports.due_listeners():
            self._send_view(self._cluster.peers[node_id])

    def on_request(self, request: ViewRequest, sender: NodeId) -> None:
        cluster = self._cluster
        if request.needs_complete and sender in self._discovery.seeds.starting:
            self._discovery.on_polled_by(sender)
        peer = cluster.peers[sender]
        can_vouch = cluster.is_brokered(peer.endpoint) or not self._doubts.keeps_log
        if request.needs_complete and not can_vouch:
            return
        if cluster.check_allowance(sender, cluster.clock.monotonic):
            peer.allowance.spend(STATS_COST)
            self._send_view(peer, complete=request.needs_complete)

    def _send_view(self, peer: KnownPeer, *, complete: bool = False) -> None:
        cluster = self._cluster
        if not complete:
            known = self.sample(self.dial_reports.admitted_since_welcome(peer.node), but=peer.node)
        elif cluster.is_brokered(peer.endpoint):  # it looks for an absent node: no sample suffices
            known = absent_dials.worth_waiting_for(cluster, peer.node)
        else:
            known = self.sample(cluster.up(), but=peer.node)
        view = View(
            complete=complete,
            known=known,
            hidden=hidden_reports.hidden_peers_that_may_run(cluster),
            awaited=self.dial_reports.awaited(),
            given_up=self.dial_reports.given_up(peer),
        )
        cluster.send([peer.node], view)
        self.dial_reports.on_reported(peer.node)

    def sample(self, node_ids: Sequence[NodeId], *, but: NodeId) -> tuple[NodeInfo, ...]:
        """Return the node infos of a sample of peers. A sample suffices: each peer names others."""
        cluster = self._cluster
        is_overloaded = cluster.clock.slowdown != 1
        most = KNOWN_OVERLOADED_MAX if is_overloaded else KNOWN_MAX
        # Take neighbours from one random position, because each random number costs a system call.
        if len(node_ids) > most:
            start = int(cluster.rng.random() * len(node_ids))
            node_ids = [*node_ids[start:], *node_ids[:start]][:most]
        return tuple([cluster.peers[other].info for other in node_ids if other != but])
