"""Sends this node's membership changes to its peers as they happen. `repairs.py` repairs losses.

Changes are collected for a moment, so that a burst leaves as one record. The rule: nothing that
depends on a change overtakes it. A message or a digest for one peer first calls `push_ahead`:

    join("room"); publish("work", job)    the worker gets DELTAS, BATCH; the others DELTAS later

A lagging peer gets no pushes: its send buffer has dropped gossip, and a digest repairs that later.
"""

from collections.abc import Collection, Iterable, Sequence
from math import inf
from typing import Final

from crdtpubsub._protocol.engine.effects import Send
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.pipes.writer import PipeWriter
from crdtpubsub._protocol.engine.replication.pace import Pace
from crdtpubsub._protocol.engine.replication.scopes import OpenScopes, ScopeState
from crdtpubsub._protocol.wire.messages import Deltas
from crdtpubsub.names import NodeId

PUSH_COST_S: Final = 0.00025
"""The pause after a push, per write and peer, capped at `Config.push_interval_s`.

Single joins therefore leave almost at once, and a burst leaves as one batch.
"""


class Pushes:
    def __init__(self, cluster: Cluster, scopes: OpenScopes, pace: Pace, pipes: PipeWriter) -> None:
        self.rescheduled = False
        """Whether a write has changed the time of the next push, so that the driver must set its
        timer anew. The engine resets this when the driver takes the effects."""
        self._cluster = cluster
        self._scopes = scopes
        self._pace = pace
        self._pipes = pipes
        self._cached_targets: dict[ScopeState, tuple[str, ...]] = {}
        self._cached_peers: dict[ScopeState, list[NodeId]] = {}

    def push_pending(self, scope: str, to: Collection[NodeId] | None = None) -> None:
        """Send the pending changes of a scope to all peers, or ahead to some."""
        if (state := self._scopes.get(scope)) is None:
            return
        # `extra_push_targets` is empty except in a rare case: this node is sharded, and has removed
        # members of a full node. Its sharded peers store those members too, and need the push. But
        # `push_ahead` serves only full nodes, so push to all.
        if to is None or state.extra_push_targets():
            self.flush(state, self._cluster.clock.monotonic)
            state.announce(self._cluster.clock.monotonic)
        else:
            self.push_ahead(state, to)
            state.announce(self._cluster.clock.monotonic, to)

    def push_ahead(self, state: ScopeState, node_ids: Iterable[NodeId]) -> None:
        """Send these peers the pending changes that they lack. The others get them later."""
        if not state.gossip.unpushed:
            return
        state.deferred.record()
        peers = map(self._cluster.peers.get, node_ids)
        full_nodes = [peer.node for peer in peers if peer is not None and state.shares(peer)]
        for receivers, records in state.gossip.push_ahead(full_nodes):
            if targets := self._endpoints_of(receivers):
                self._send(state, targets, records)

    def _send(self, state: ScopeState, targets: tuple[str, ...], records: list[Deltas]) -> None:
        has_pipes = state in self._pipes.proved
        for record in records:
            on_links = self._pipes.push(state, targets, record) if has_pipes else targets
            if on_links:
                self._cluster.out.append(Send(on_links, record))

    def flush_all(self, now: float) -> None:
        for _, state in sorted(self._scopes.items()):
            self.flush(state, now)

    def flush(self, state: ScopeState, now: float) -> None:
        """Push what is pending, and pause in proportion to what that costs: see `PUSH_COST_S`."""
        gossip = state.gossip
        if not gossip.unpushed:
            return
        state.deferred.record()
        self.rescheduled = True
        targets = self._cached_targets.get(state)
        if targets is None:
            targets = self._cached_targets[state] = self._endpoints_of(state.gossip_peers())
        if extra_targets := state.extra_push_targets():
            targets = tuple(sorted(targets + self._endpoints_of(extra_targets)))

        pause_max_s = self._cluster.config.push_interval_s
        cost_s = PUSH_COST_S * len(targets) * gossip.pending_seqs
        # Without a target, no peer waits for the next push, so it gets the longest pause.
        pause_s = min(cost_s, pause_max_s) if cost_s else pause_max_s
        linger_s = 0.0
        if now <= self._pace.calm_at:  # long enough to share the frame of the next `subscribe`
            linger_s = 2 * self._pace.interval_s(len(self._cluster.peers), now)
        state.push_timer.restart(now, pause_s, linger_s)

        if gossip.pushed_to:  # skip the peers that have got all these changes from `push_ahead`
            served = [node_id for node_id in gossip.pushed_to if not gossip.is_behind(node_id)]
            served_endpoints = {self._cluster.link_of(node_id) for node_id in served}
            targets = tuple([endpoint for endpoint in targets if endpoint not in served_endpoints])
        if targets:
            self._send(state, targets, gossip.pending_records())
        gossip.clear_pending()
        if state.group_gossip.unsent:
            state.group_gossip.push()
        state.pushed(now)

    def push_without_linger(self, state: ScopeState, now: float) -> None:
        state.push_timer.linger(-inf)
        self.rescheduled = True
        if now >= state.push_timer.due_at:
            self.flush(state, now)

    def schedule(self, state: ScopeState, seq: int, linger_until: float) -> None:
        """Queue a local join or leave. The shortest linger of the pending changes applies."""
        if state.collects_changes:
            interval_s = self._cluster.config.push_interval_s
            linger_until = max(linger_until, self._cluster.clock.monotonic + interval_s)
        if linger_until < state.push_timer.lingers_until or not state.gossip.unpushed:
            state.push_timer.linger(linger_until)
        state.gossip.queue_push(state.members.me, (seq, seq + 1))
        self.rescheduled = True

    def forget_targets(self) -> None:
        """Drop the cached lists of peers, because a peer, a link or a scope has changed."""
        self._cached_targets.clear()
        self._cached_peers.clear()

    def check_targets(self) -> None:
        """Assert that the cached targets are current. For the simulator."""
        for state, targets in self._cached_targets.items():
            assert targets == self._endpoints_of(state.gossip_peers())
        for state, peers in self._cached_peers.items():
            assert peers == self._not_lagging(state)
        for state in self._scopes.values():
            state.gossip.check_root()

    def target_peers(self, state: ScopeState) -> list[NodeId]:
        if state not in self._cached_peers:
            self._cached_peers[state] = self._not_lagging(state)
        return self._cached_peers[state]

    def wakes_peers(self, state: ScopeState, *, is_exact: bool) -> bool:
        """Return whether the next round is likely to need an answer."""
        piped = self._pipes.peers_pushed(state, top=1, is_exact=is_exact)
        return not piped.issuperset(self.target_peers(state))

    def _not_lagging(self, state: ScopeState) -> list[NodeId]:
        peers = self._cluster.peers
        return [node_id for node_id in state.gossip_peers() if not peers[node_id].lagging]

    def _endpoints_of(self, node_ids: Sequence[NodeId]) -> tuple[str, ...]:
        peers = [self._cluster.peers[node_id] for node_id in node_ids]
        return tuple(sorted([peer.endpoint for peer in peers if peer.linked and not peer.lagging]))
