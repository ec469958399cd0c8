"""Chooses the pushes that go into pipes, and knows which peers a round need not ask.

The rule: a round omits its question only if each join so far is either in the peer's pipe, or was
known to the peer at its last proof. Every question brings a new proof along. For example:

    event                            known_below   in the pipe   the round
    join 1 takes the link                                        asks
    the proof arrives                2
    join 2 is written                2             2             needs no answer
    join 3 finds the pipe full       2                           asks
    join 4 is written                2             4             asks, because 3 is in doubt
    the proof behind join 3 arrives  4             4
    join 5 is written                4             4 and 5       needs no answer
"""

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from crdtpubsub._protocol.engine.effects import ClosePipe, ProbePipe, PushToPipes
from crdtpubsub._protocol.engine.events import PipesWritten
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.engine.replication.scopes import ScopeState
from crdtpubsub._protocol.wire.messages import Deltas, PipeProbe, PipeProof
from crdtpubsub.names import NodeId

NEW_PROBES_PER_CYCLE: Final = 16


class _ProvedPipe(Struct):
    """Which local changes of one scope a peer has: joins by their seqs, others by their pushes."""

    node: NodeId
    generation: int
    known_below: int
    piped_from: int
    pushed_below: int  # counts a push when its effect is emitted
    written_below: int  # counts it when the driver has reported the write
    last_delayed_push: int  # it has taken the link, or waits for a frame
    last_applied_push: int
    pending_writes: int = 0  # emitted, and not yet reported by the driver


class PipeWriter:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._nonces: dict[NodeId, dict[ScopeState, int]] = {}
        self._probed_endpoints: dict[NodeId, str] = {}
        self.proved: dict[ScopeState, dict[str, _ProvedPipe]] = {}  # by the peer's endpoint
        self._fully_probed: set[ScopeState] = set()
        self._pushes = 0
        self._unaware_of_round: set[NodeId] = set()

    # ---------------------------------------------------------------- proofs

    def probe(self, state: ScopeState, peers: Iterable[KnownPeer]) -> None:
        """Ask those of these peers for a proof that may have a pipe."""
        cluster = self._cluster
        for peer in peers:
            if self._may_use_pipe(peer, state):
                self._probed_endpoints[peer.node] = peer.endpoint
                nonces = self._nonces.setdefault(peer.node, {})
                if state not in nonces:
                    nonces[state] = cluster.rng.getrandbits(64)
                self.proved.setdefault(state, {})
                probe = PipeProbe(state.scope, nonces[state], self._pushes)
                cluster.out.append(ProbePipe(peer.endpoint, probe))

    def probe_new_peers(self, state: ScopeState, node_ids: list[NodeId]) -> None:
        """Open pipes ahead of need: opening all during a rush tripled its longest waits."""
        cluster = self._cluster
        if state in self._fully_probed or len(node_ids) > cluster.config.pipe_peers_max:
            return
        unprobed = [cluster.peers[x] for x in node_ids if state not in self._nonces.get(x, ())]
        new = [x for x in unprobed if self._may_use_pipe(x, state)]
        self.probe(state, new[:NEW_PROBES_PER_CYCLE])
        if not new:
            self._fully_probed.add(state)

    def _may_use_pipe(self, peer: KnownPeer, state: ScopeState) -> bool:
        return self._cluster.has_pipe and peer.may_have_pipe and _gets_pushes(peer, state)

    def on_opened(self, endpoint: str) -> None:
        for peer in self._cluster.at(endpoint):
            for state in self._nonces.get(peer.node, ()):
                self.probe(state, [peer])

    def on_proof(self, state: ScopeState, proof: PipeProof, sender: NodeId) -> None:
        if self._nonces.get(sender, {}).get(state) != proof.nonce:
            return
        pipes = self.proved.setdefault(state, {})
        endpoint = self._probed_endpoints[sender]
        pipe = pipes.get(endpoint)
        if pipe is not None and pipe.generation == proof.generation:
            pipe.known_below = max(pipe.known_below, proof.known_below)
            pipe.last_applied_push = max(pipe.last_applied_push, proof.pushes)
            return
        next_seq = state.deferred.first_joined_seq or state.members.next_seq  # to be pushed
        pipes[endpoint] = _ProvedPipe(
            sender,
            proof.generation,
            proof.known_below,
            piped_from=next_seq,
            pushed_below=next_seq,
            written_below=next_seq,
            last_delayed_push=self._pushes,
            last_applied_push=proof.pushes,
        )
        if proof.known_below < next_seq:  # joins have taken the link behind the probe
            self.probe(state, [self._cluster.peers[sender]])

    def forget_proofs(self, node_id: NodeId) -> None:
        self._fully_probed.clear()
        for state in self._nonces.pop(node_id, ()):
            self.proved.get(state, {}).pop(self._probed_endpoints[node_id], None)

    def close(self, node_id: NodeId) -> None:
        self.forget_proofs(node_id)
        if (endpoint := self._probed_endpoints.pop(node_id, None)) is not None:
            self._cluster.out.append(ClosePipe(endpoint))

    def forget_scope(self, state: ScopeState) -> None:
        self.proved.pop(state, None)
        self._fully_probed.discard(state)
        for nonces in self._nonces.values():
            nonces.pop(state, None)

    def recover(self) -> None:
        self.proved.clear()
        self._nonces.clear()
        self._fully_probed.clear()

    # ---------------------------------------------------------------- pushes

    def push(
        self, state: ScopeState, endpoints: tuple[str, ...], record: Deltas
    ) -> tuple[str, ...]:
        """Send a push to the peers with a pipe; return the endpoints that still need it."""
        delta = record.deltas[0]  # a record begins with this node's own members
        if delta.owner != state.members.me:
            return endpoints
        self._pushes += 1
        last_range_from, top = delta.ranges[-2:]
        is_only_delta = len(record.deltas) == 1
        if not is_only_delta:
            top = max([each.ranges[-1] for each in record.deltas if each.owner == delta.owner])
        # Beyond the limit, a peer refuses the join. Only its answer can tell the subscriber that.
        is_within_limit = state.members.size(delta.owner) <= self._cluster.config.owner_members_max
        # A rejoin would end the old membership at once, ahead of the messages before the leave.
        suits_pipes = is_only_delta and is_within_limit and not state.ledger.has_rejoin(delta)
        pipes = self.proved[state]
        targets: list[tuple[str, int, int, bool, bool]] = []
        unserved: list[str] = []
        for endpoint in endpoints:
            pipe = pipes.get(endpoint)
            if pipe is None:
                unserved.append(endpoint)
                continue
            has_joins = top > pipe.pushed_below
            if suits_pipes and last_range_from <= pipe.pushed_below:
                follows_push = pipe.last_delayed_push > pipe.last_applied_push
                follows_round = pipe.node in self._unaware_of_round
                self._unaware_of_round.discard(pipe.node)
                target = endpoint, pipe.generation, pipe.pushed_below, follows_push, follows_round
                targets.append(target)
                pipe.pending_writes += 1
            else:
                pipe.last_delayed_push = self._pushes
                unserved.append(endpoint)
                if has_joins:
                    pipe.piped_from = top
            if has_joins:
                pipe.pushed_below = top
        if targets:
            self._cluster.out.append(PushToPipes(targets, record))
        return tuple(unserved)

    def on_written(self, state: ScopeState, event: PipesWritten) -> None:
        pipes = self.proved.get(state, {})
        for pipe in filter(None, map(pipes.get, [*event.written, *event.failed])):
            if pipe.pending_writes:  # a new proof may have replaced the pipe meanwhile
                pipe.pending_writes -= 1
        for pipe in filter(None, map(pipes.get, event.failed)):
            pipe.piped_from = pipe.pushed_below
            pipe.last_delayed_push = self._pushes
        for pipe in filter(None, map(pipes.get, event.delayed)):
            pipe.last_delayed_push = self._pushes
        for pipe in filter(None, map(pipes.get, event.written)):
            pipe.written_below = max(pipe.written_below, event.top)

    # ---------------------------------------------------------------- rounds

    def peers_pushed(self, state: ScopeState, top: int, *, is_exact: bool) -> set[NodeId]:
        """Return the peers that have all joins below `top`, unless a pending write fails.

        With `is_exact`, they must also have applied all leaves and updates.
        """
        pipes: Iterable[_ProvedPipe] = self.proved.get(state, {}).values()
        if is_exact:
            pipes = [x for x in pipes if x.last_delayed_push <= x.last_applied_push]
        return {x.node for x in pipes if x.piped_from <= x.known_below and top <= x.pushed_below}

    def peers_written(self, state: ScopeState, top: int, *, is_exact: bool) -> set[NodeId]:
        """Return the peers for which no write of the joins below `top` is pending.

        With `is_exact`, no write may be pending: that of a leave or an update may yet be delayed.
        """
        pipes: Iterable[_ProvedPipe] = self.proved.get(state, {}).values()
        if is_exact:
            pipes = [x for x in pipes if not x.pending_writes]
        return {x.node for x in pipes if top <= x.written_below}

    def on_round(self, unasked: set[NodeId]) -> None:
        """Report a round to each of these peers with its next push, for its `Pace`."""
        self._unaware_of_round = set(unasked)


def _gets_pushes(peer: KnownPeer, state: ScopeState) -> bool:
    return peer.linked and state.is_full_on_both(peer)
