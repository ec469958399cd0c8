"""Merges the pushes in this node's pipe, and proves to their writers that it does.

The rule: the joins of a push apply at once, and its leaves keep their place on the writer's link.

    the writer                         this node
    sends frame 7, with a message
    writes "Bob joins, Ann leaves"     Bob joins
                                       frame 7 arrives: the message is delivered, and Ann leaves

Writers rely on a proof for as long as the pipe's *generation* stays the same. So this node
*revokes* all proofs, by raising that number, as soon as it could not give one of them again.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import difference
from crdtpubsub._protocol.engine.effects import RevokePipe
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerState
from crdtpubsub._protocol.engine.replication.pace import Pace
from crdtpubsub._protocol.engine.replication.scopes import OpenScopes, ScopeState
from crdtpubsub._protocol.wire.messages import PipedPush, PipeProbe, PipeProof
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.names import NodeId

NONCES_MAX: Final = 1024
WAITING_MAX: Final = 4096
"""The most pushes of one writer that wait for its frames."""


class PipeReader:
    def __init__(
        self,
        cluster: Cluster,
        scopes: OpenScopes,
        pace: Pace,
        *,
        merge: Callable[[ScopeState, Delta, NodeId, float], None],
        sync_again: Callable[[ScopeState, KnownPeer], None],
    ) -> None:
        self._cluster = cluster
        self._scopes = scopes
        self._pace = pace
        self._merge = merge
        self._sync_again = sync_again
        self._generation = 0
        self._nonces: dict[int, None] = {}
        self._sender_of_sliced_frame: NodeId | None = None
        self.writers: set[NodeId] = set()
        self.waiting: dict[NodeId, deque[PipedPush]] = {}

    # ---------------------------------------------------------------- proofs

    def on_probe(self, state: ScopeState, probe: PipeProbe, sender: NodeId) -> None:
        """Answer a probe on the link, if its nonce has come through the pipe and the flag too."""
        cluster = self._cluster
        members = state.members
        peer = cluster.peers[sender]
        is_listed = peer.up and members.holds(sender) and state.is_full_on_both(peer)
        has_room = members.size(sender) < cluster.config.owner_members_max
        if probe.nonce in self._nonces and is_listed and has_room:
            self.writers.add(sender)
            self._pace.on_pipe_proved()
            known_below = state.joins_known_below(sender)
            proof = PipeProof(probe.scope, probe.nonce, probe.pushes, self._generation, known_below)
            cluster.send([sender], proof)

    def revoke(self) -> None:
        if self.writers:
            self._generation += 1
            self._cluster.out.append(RevokePipe(self._generation))

    def on_members_unlisted(self, peer: KnownPeer) -> None:
        if peer.node in self.writers and peer.state is not PeerState.LEFT:
            self.revoke()

    def on_purged(self, node_id: NodeId) -> None:
        self.writers.discard(node_id)
        self.waiting.pop(node_id, None)

    # ---------------------------------------------------------------- entries

    def on_read(self, entries: Iterable[PipedPush | PipeProbe], now: float) -> None:
        """Apply these entries. After an interrupt, the driver repeats them."""
        if self.waiting:
            self.merge_due(now)
        refused: set[NodeId] = set()
        for entry in entries:
            if isinstance(entry, PipeProbe):
                put_bounded(self._nonces, entry.nonce, None, NONCES_MAX)
            elif not self._accept(entry, now):
                refused.add(entry.record.deltas[0].owner)
        if refused:
            self._repair(refused, "they exceed a limit")

    def _accept(self, push: PipedPush, now: float) -> bool:
        (delta,) = push.record.deltas
        writer = delta.owner
        state = self._scopes.get(push.record.scope)
        if state is None or writer not in self.writers or not state.members.holds(writer):
            return True  # the scope or the writer is gone, and the members with it
        if push.follows_round:
            self._pace.on_asked(now)
        if push.is_copy or writer in self.waiting or not self._is_due(writer, push):
            has_leaves = delta.ranges[0] < push.first_new_seq
            if has_leaves and not push.is_copy:
                waiting = self.waiting.setdefault(writer, deque())
                if len(waiting) >= WAITING_MAX:
                    return False
                waiting.append(push)
            delta = delta.starting_at(push.first_new_seq)
        self._merge(state, delta, writer, now)
        return not difference(delta.ranges, state.members.seen(writer))

    def _is_due(self, writer: NodeId, push: PipedPush) -> bool:
        cluster = self._cluster
        if writer == self._sender_of_sliced_frame:
            return False
        has_frames = cluster.inbound.has_passed(writer, push.link, push.frames_before)
        return has_frames or cluster.link_of(writer) is None

    def merge_due(self, now: float) -> None:
        """Merge the pushes whose earlier frames have arrived. Drivers call it after each frame."""
        for writer, waiting in [*self.waiting.items()]:
            while waiting and self._is_due(writer, waiting[0]):
                record = waiting[0].record
                if (state := self._scopes.get(record.scope)) is not None:
                    self._merge(state, record.deltas[0], writer, now)
                waiting.popleft()
            if not waiting:
                del self.waiting[writer]

    def on_slices_begun(self, sender: NodeId) -> None:
        """Note that the sender's last frame counts as received, but is not fully handled yet."""
        self._sender_of_sliced_frame = sender

    def on_slices_finished(self) -> None:
        self._sender_of_sliced_frame = None

    def on_damaged(self, reason: str) -> None:
        self._repair(self.writers, reason)

    def _repair(self, writers: set[NodeId], reason: str) -> None:
        cluster = self._cluster
        self.revoke()
        text = f"membership changes in this node's pipe were dropped, and are fetched: {reason}"
        cluster.report("pipe_revoked", text, subject=cluster.me.node)
        for writer in sorted(writers):
            peer = cluster.peers[writer]
            for _, state in sorted(self._scopes.items()):
                if state.is_full_on_both(peer):
                    self._sync_again(state, peer)
            cluster.gaps.flag(writer)
