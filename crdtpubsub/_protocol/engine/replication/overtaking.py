"""Lets questions, their answers and the joins that they concern overtake a backlog of messages.

The rule: only a *copy* overtakes, and only on a link whose send window is full. The original keeps
its place, so a copy may be dropped or ignored. For example, B reads slowly:

    A queues for B    3,000 messages, DELTAS(Ann leaves, Bob joins), ASK
    A sends at once   a copy of the ASK, with Bob's join
    B answers         SEEN(yes), so Bob's `subscribe` returns
    seconds later     B gets the messages, and then Ann leaves

A copy adds only the joins that directly follow those that its receiver knows. Otherwise the answer
names the first missing one, and the asker repeats its question from there. Leaves, updates and
rejoins never overtake, as in a pipe: see `docs/dev/pipes.md`.
"""

from collections.abc import Callable, Iterable
from math import inf
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec import Struct, field

from crdtpubsub._crdt.delta import PLAIN, Delta, Extra
from crdtpubsub._crdt.intervals import EMPTY, difference, from_seqs, top
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.effects import Send
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.antientropy import PARTIAL
from crdtpubsub._protocol.engine.replication.backoff import REPEAT_BUSY_S
from crdtpubsub._protocol.engine.replication.scopes import OpenScopes, ScopeState
from crdtpubsub._protocol.wire.messages import Ask, AskedWrites, Digest, Purpose, Seen
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.names import NodeId

JOINS_BYTES_MAX: Final = 16 * 1024
"""A copy ends once its joins have this size, counting characters as bytes."""

QUESTIONS_MAX: Final = 1024
"""The most unanswered questions of one exchange. Older ones wait for their originals."""

_SEQ: Final = 2
"""The index of the sequence number in a `MemberRow`."""

_Key = tuple[int, Purpose]
"""The id and the purpose of an ASK, which together identify its question."""

_TRANSFER: Final[_Key] = (0, Purpose.TRANSFER)


class _Question(NamedTuple):
    """Whether a peer knows the joins of `owner` below `top`. The copy has those from `first` on."""

    key: _Key
    owner: NodeId
    first: int
    top: int


class _Exchange(Struct):
    """The copies to one peer about one owner's joins. Only the highest question is continued."""

    owner: NodeId
    key: _Key = _TRANSFER  # of that question
    top: int = 0
    continued_from: int = 0
    continued_at: float = -inf
    tops: dict[_Key, int] = field(default_factory=dict)  # of the unanswered questions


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
        self._exchanges: dict[
            NodeId, dict[tuple[str, NodeId], _Exchange]
        ] = {}  # by scope and owner

    def forget(self, node_id: NodeId) -> None:
        self._exchanges.pop(node_id, None)
        for peer, exchanges in self._exchanges.items():
            self._exchanges[peer] = {key: x for key, x in exchanges.items() if node_id not in key}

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
            beyond = max(joins.top, top(joins.written))
            self._begin(
                state, node_id, _Question((ask.id, ask.purpose), joins.owner, first, beyond)
            )

    def _begin(self, state: ScopeState, node_id: NodeId, question: _Question) -> None:
        """Send a question, with only those joins that no earlier one has covered."""
        if not state.members.holds(question.owner):
            return
        exchanges = self._exchanges.setdefault(node_id, {})
        exchange = exchanges.setdefault((state.scope, question.owner), _Exchange(question.owner))
        first = max(question.first, exchange.top)
        if question.top >= exchange.top:
            exchange.key = question.key
            exchange.top = question.top
        put_bounded(exchange.tops, question.key, question.top, QUESTIONS_MAX)
        self._send(state, node_id, question._replace(first=first))

    def _send(self, state: ScopeState, node_id: NodeId, question: _Question) -> None:
        joins = _first_joins(state.members, question, self._cluster.config.transfer_births)
        writes = AskedWrites(question.owner, question.top)
        self._send_ahead(node_id, Ask(state.scope, *question.key, (writes,), joins))

    def _send_ahead(self, node_id: NodeId, record: Ask | Seen) -> None:
        """Continue an exchange of copies, even if the link in this direction has no backlog."""
        if (endpoint := self._cluster.link_of(node_id)) is not None:
            self._cluster.out.append(Send((endpoint,), record, is_copy=True))

    def on_ask(self, ask: Ask, sender: NodeId, now: float) -> None:
        """Merge the joins that may overtake, and answer."""
        assert ask.joins is not None
        if (state := self._scopes.get(ask.scope)) is None:
            return
        owner = ask.joins.owner
        if owner == self._cluster.me.node:
            known_below = state.members.next_seq
        else:
            self._merge_new_joins(state, ask.joins, sender, now)
            known_below = state.joins_known_below(owner)
        beyond = ask.writes[0].top
        is_round = ask.purpose is Purpose.ROUND
        seen = known_below >= beyond or (is_round and state.routes_to(owner, beyond))
        answer = Seen(
            ask.scope, ask.id, ask.purpose, seen, is_copy=True, owner=owner, known_below=known_below
        )
        self._send_ahead(sender, answer)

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

    def on_answer(self, answer: Seen, sender: NodeId, now: float) -> list[Seen]:
        """Return a yes for each question that this copy confirms, and continue with the rest."""
        if answer.owner is None:  # the question had no joins
            return [answer] if answer.seen else []
        confirmed = [(answer.id, answer.purpose)] if answer.seen else []
        state = self._scopes.get(answer.scope)
        exchange = self._exchanges.get(sender, {}).get((answer.scope, answer.owner))
        if state is not None and exchange is not None:
            confirmed += [x for x, beyond in exchange.tops.items() if beyond <= answer.known_below]
            for key in confirmed:
                exchange.tops.pop(key, None)
            if not answer.seen and answer.known_below < exchange.top:
                self._continue(state, sender, exchange, answer, now)
        return [Seen(answer.scope, *key, seen=True) for key in dict.fromkeys(confirmed)]

    def _continue(
        self, state: ScopeState, peer: NodeId, exchange: _Exchange, answer: Seen, now: float
    ) -> None:
        """Ask again from the first join that the peer lacks, unless it has just refused that."""
        cluster = self._cluster
        first = max(answer.known_below, 1)
        if first == exchange.continued_from and now < exchange.continued_at + REPEAT_BUSY_S:
            return
        if cluster.check_transfer_allowance(peer, now):
            cluster.peers[peer].transfer_allowance.spend(cluster.config.transfer_births)
            exchange.continued_from = first
            exchange.continued_at = now
            self._send(state, peer, _Question(exchange.key, exchange.owner, first, exchange.top))

    def confirm(self, ask: Ask, sender: NodeId) -> None:
        """Copy the yes to a question that has arrived in order, if the way back is backlogged."""
        if self._cluster.backlogged((sender,)):
            self._send_ahead(sender, Seen(ask.scope, ask.id, ask.purpose, seen=True, is_copy=True))

    # ---------------------------------------------------------------- digests

    def send_digest(self, state: ScopeState, node_id: NodeId, stamp: int) -> None:
        """Copy the reply to a peer's request for a digest, if the link to it is backlogged."""
        cluster = self._cluster
        if not cluster.backlogged((node_id,)):
            return
        if state.shares(cluster.peers[node_id]):
            beyond = state.members.next_seq
            first = max(beyond - cluster.config.transfer_births, 1)
            self._begin(state, node_id, _Question(_TRANSFER, cluster.me.node, first, beyond))
        rows = state.digest_rows(node_id)
        lasting = state.lasting.store.root()
        reply = Digest(
            state.scope,
            PARTIAL,
            rows,
            reply=True,
            stamp=stamp,
            lasting=lasting,
            is_copy=True,
            remembered=state.group_gossip.checksum_for(node_id),
        )
        cluster.send_ahead((node_id,), reply)


def _first_joins(members: MemberSet, question: _Question, count_max: int) -> Delta:
    """Return the first joins of a question that fit into one copy.

    A member that has left since is listed too. A delta that omitted it would be its leave, and the
    peer would send nothing for a subscriber that relies on it.
    """
    owner = question.owner
    seqs = (question.first, question.top) if question.first < question.top else EMPTY
    live = members.delta(owner, members.prefix(owner, seqs, count_max))
    if not live.ranges:
        return live
    first, beyond = live.ranges[:2]
    rows = [
        (channel, client, seq, live.extras.get(seq, PLAIN))
        for channel, clients in live.entries.items()
        for client, seq in clients.items()
    ]
    if owner == members.me:
        rows += [row for row in members.ended if first <= row[_SEQ] < beyond]
    elif ended := difference((first, beyond), from_seqs(live.seqs())):
        beyond = ended[0]  # only their owner remembers those members
    entries: dict[str, dict[str, int]] = {}
    extras: dict[int, Extra] = {}
    size_bytes = 0
    for channel, client, seq, extra in sorted(rows, key=itemgetter(_SEQ)):
        is_rejoin = client in entries.get(channel, ())  # a delta lists each client once
        if seq >= beyond or is_rejoin or size_bytes >= JOINS_BYTES_MAX:
            beyond = min(beyond, seq)
            break
        entries.setdefault(channel, {})[client] = seq
        if extra != PLAIN:
            extras[seq] = extra
        size_bytes += len(channel) + len(client) + len(extra.group) + len(extra.meta)
    return Delta(owner, (first, beyond) if first < beyond else EMPTY, entries, extras)
