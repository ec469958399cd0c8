"""Lets questions, their answers and the joins that they concern overtake a backlog of messages.

The rule: only a *copy* overtakes, and only on a link whose send window is full. The original keeps
its place, so a copy may be dropped or ignored. For example, B reads slowly:

    A queues for B    3,000 messages, DELTAS(Ann leaves, Bob joins), ASK
    A sends at once   ASK_AHEAD(Bob joins)
    B answers         SEEN_AHEAD(yes), so Bob's `subscribe` returns
    seconds later     B gets the messages, and then Ann leaves

A copy adds only the joins that directly follow those that its receiver knows. Otherwise the answer
names the first missing one, and the asker repeats its question from there. Leaves, updates and
rejoins never overtake, as in a pipe: see `docs/dev/pipes.md`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import EMPTY, top
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.effects import Send
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.scopes import OpenScopes, ScopeState
from crdtpubsub._protocol.wire.messages import (
    ROUND_IDS,
    Ask,
    AskAhead,
    DigestAhead,
    SeenAhead,
)
from crdtpubsub.names import NodeId

JOINS_BYTES_MAX: Final = 16 * 1024
"""The size of the joins in one copy, counting characters as bytes. The rest follows the answer."""

_NO_QUERY: Final = 0
"""The id of a question that only transfers joins."""


class _Question(NamedTuple):
    """Whether a peer knows the joins of `owner` below `top`. The copy has those from `first` on."""

    id: int
    owner: NodeId
    first: int
    top: int


class Overtaking:
    def __init__(
        self,
        cluster: Cluster,
        scopes: OpenScopes,
        *,
        merge: Callable[[ScopeState, Delta, NodeId, float], None],
    ) -> None:
        self._cluster = cluster
        self._scopes = scopes
        self._merge = merge
        # The latest question to each peer, by scope and by owner.
        self._questions: dict[NodeId, dict[tuple[str, NodeId], _Question]] = {}

    def forget(self, node_id: NodeId) -> None:
        self._questions.pop(node_id, None)

    # ---------------------------------------------------------------- joins

    def ask(self, node_ids: Iterable[NodeId], ask: Ask, first_seq: int = 0) -> None:
        """Copy a question about one owner's joins to the backlogged peers among `node_ids`.

        They probably know the joins below `first_seq`, or below the first that the question lists.
        """
        state = self._scopes.get(ask.scope)
        if state is None or not ask.writes:  # the scope is closed, or the owner has ended
            return
        for node_id in self._cluster.backlogged(node_ids):
            (joins,) = ask.writes
            first = first_seq or joins.written[0]
            question = _Question(ask.id, joins.owner, first, max(joins.top, top(joins.written)))
            self._send(state, node_id, question)

    def _send(self, state: ScopeState, node_id: NodeId, question: _Question) -> None:
        if not state.members.holds(question.owner):
            return
        self._questions.setdefault(node_id, {})[state.scope, question.owner] = question
        joins = _first_joins(state.members, question, self._cluster.config.transfer_births)
        self._send_ahead(node_id, AskAhead(state.scope, question.id, question.top, joins))

    def _send_ahead(self, node_id: NodeId, record: AskAhead | SeenAhead) -> None:
        """Continue an exchange of copies, even if the link in this direction has no backlog."""
        if (endpoint := self._cluster.link_of(node_id)) is not None:
            self._cluster.out.append(Send((endpoint,), record, is_copy=True))

    def on_ask(self, ask: AskAhead, sender: NodeId, now: float) -> None:
        """Merge the joins that may overtake, and answer."""
        if (state := self._scopes.get(ask.scope)) is None:
            return
        owner = ask.joins.owner
        if owner == self._cluster.me.node:
            known_below = state.members.next_seq
        else:
            self._merge_new_joins(state, ask.joins, sender, now)
            known_below = state.joins_known_below(owner)
        seen = known_below >= ask.top or (ask.id >= ROUND_IDS and state.routes_to(owner, ask.top))
        self._send_ahead(sender, SeenAhead(ask.scope, ask.id, seen, owner, known_below))

    def _merge_new_joins(self, state: ScopeState, joins: Delta, sender: NodeId, now: float) -> None:
        first = state.joins_known_below(joins.owner)
        if len(joins.ranges) != 2 or not joins.ranges[0] <= first < top(joins.ranges):
            return
        new = next(joins.starting_at(first).slices(self._cluster.config.slice_births))
        new = new.ending_before(state.first_join_in_order(new))
        if not new.ranges:
            return
        if state.members.holds(new.owner):
            self._merge(state, new, sender, now)
        elif new.owner == sender:  # only a sharded node itself reports its members
            state.on_joins_ahead(new, now)

    def on_no(self, answer: SeenAhead, sender: NodeId, now: float) -> None:
        """Ask again from the first join that the peer lacks, unless it has just refused that."""
        state = self._scopes.get(answer.scope)
        question = self._questions.get(sender, {}).get((answer.scope, answer.owner))
        if state is None or question is None or answer.known_below == question.first:
            return
        if answer.known_below < question.top and self._cluster.check_allowance(sender, now):
            self._cluster.peers[sender].allowance.spend(self._cluster.config.transfer_births)
            self._send(state, sender, question._replace(first=max(answer.known_below, 1)))

    def confirm(self, ask: Ask, sender: NodeId) -> None:
        """Copy the yes to a question that has arrived in order, if the way back is backlogged."""
        if self._cluster.backlogged((sender,)):
            self._send_ahead(sender, SeenAhead(ask.scope, ask.id, True, sender, known_below=0))

    # ---------------------------------------------------------------- digests

    def send_digest(self, state: ScopeState, node_id: NodeId, stamp: int) -> None:
        """Copy the reply to a peer's request for a digest, if the link to it is backlogged."""
        cluster = self._cluster
        if not cluster.backlogged((node_id,)):
            return
        if state.shares(cluster.peers[node_id]):
            beyond = state.members.next_seq
            first = max(beyond - cluster.config.transfer_births, 1)
            self._send(state, node_id, _Question(_NO_QUERY, cluster.me.node, first, beyond))
        rows = state.digest_rows(node_id)
        reply = DigestAhead(state.scope, stamp, rows, state.lasting.store.root())
        cluster.send_ahead((node_id,), reply)

    def on_digest(self, digest: DigestAhead, sender: NodeId) -> None:
        if (state := self._scopes.get(digest.scope)) is not None:
            state.lasting.compare_root(sender, digest.lasting, digest.stamp)
            state.answers.on_answer_ahead(sender, digest.stamp, digest.rows)


def _first_joins(members: MemberSet, question: _Question, count_max: int) -> Delta:
    """Return as many of a question's joins as fit into one copy; at least one."""
    seqs = (question.first, question.top) if question.first < question.top else EMPTY
    while True:
        delta = members.delta(question.owner, members.prefix(question.owner, seqs, count_max))
        if count_max == 1 or _size_bytes(delta) <= JOINS_BYTES_MAX:
            return delta
        count_max //= 2


def _size_bytes(delta: Delta) -> int:
    names = sum([len(name) + sum(map(len, clients)) for name, clients in delta.entries.items()])
    return names + sum([len(group) + len(meta) for _, group, meta in delta.extras.values()])
