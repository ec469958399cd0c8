"""Exchanges views with the peers: whom each node knows, and whether that list is complete."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nsmallest
from math import inf
from typing import Final

from crdtpubsub._protocol.engine.membership import absent_dials, hidden_reports, unverified
from crdtpubsub._protocol.engine.membership.allowance import STATS_COST
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.doubts import (
    Evidence,
    Key,
    Reason,
    Wait,
    dial_of,
)
from crdtpubsub._protocol.engine.membership.seed_answers import Answer
from crdtpubsub._protocol.wire.messages import (
    VIEW_AWAITS_SEEDS,
    Dials,
    HiddenNodes,
    NodeInfo,
    View,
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
        """A VIEW that is not `complete` is a poll, and a `complete` one its answer."""
        is_starting_seed = sender in self._discovery.seeds.starting
        if not view.complete:
            if is_starting_seed:
                self._discovery.on_polled_by(sender)
            self._answer_view(sender)
            return
        absent_dials.on_answer(self._cluster, view)
        if is_starting_seed:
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
        cluster.send(self._seeds_to_poll(now), View(complete=False))
        cluster.send(self._discovery.peers_behind_seeds(), Dials(reply=False))
        rows = [x for x in self._doubts.unanswered() if x.key.reason is not Reason.BEHIND_SEED]
        if any(row.evidence is Evidence.NAMED and row.wait is Wait.OVERDUE for row in rows):
            peers = [peer.node for peer in cluster.reachable()]
            one_peer = cluster.rng.sample(peers, min(1, len(peers)))
            cluster.send(one_peer, HiddenNodes(()))  # empty, it asks whom the peer has hidden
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

    def _answer_view(self, asker: NodeId) -> None:
        cluster = self._cluster
        is_brokered = cluster.is_brokered(cluster.peers[asker].endpoint)
        can_answer = is_brokered or not cluster.doubts.keeps_log
        if not can_answer or not cluster.check_allowance(asker, cluster.clock.monotonic):
            return
        cluster.peers[asker].allowance.spend(STATS_COST)
        if is_brokered:  # the asker looks for an absent node, so a sample would not suffice
            hidden_reports.send_report(cluster, asker)
            known = absent_dials.worth_waiting_for(cluster, asker)
        else:
            known = self.sample(cluster.up(), but=asker)
        cluster.send([asker], View(complete=True, known=known))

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
