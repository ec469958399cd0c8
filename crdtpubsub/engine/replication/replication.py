"""The open scopes: local writes, gossip out and in, and what the cluster's life means for them."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Final, assert_never

from crdtpubsub.config import Config
from crdtpubsub.crdt.delta import UNLISTED, Change, Delta
from crdtpubsub.crdt.followed import ShardedMembers
from crdtpubsub.crdt.intervals import Ranges, count, from_seqs
from crdtpubsub.crdt.memberset import Claimed, MemberSet, Owner
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.effects import Agreed, Cause, Changed, Deliver, Exited
from crdtpubsub.engine.membership.allowance import cost
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.membership.peers import Peer
from crdtpubsub.engine.replication.gaps import Gaps
from crdtpubsub.engine.replication.scopes import OpenScopes, ScopeState
from crdtpubsub.engine.rng import Rng
from crdtpubsub.engine.sharding.state import ShardedState
from crdtpubsub.errors import ConfigError
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from crdtpubsub.wire import messages as msg
from crdtpubsub.wire.messages import Message, NodeInfo

__all__ = ["Replication"]

_NEVER: Final = float("inf")

PUSH_COST_S: Final = 0.00025
"""After a push the next one waits so long for each write and peer, but no longer than
`Config.push_interval_s`: a single join is followed at once by the next, and a burst of them by one
batch."""


PUSHED_AT_ONCE: Final = 256
"""So many joins at one time are a push of their own: with those of the next 5 ms it would be one
that holds up whoever waits for the lock.
"""


Gossip = (
    msg.Deltas | msg.Rows | msg.Pull | msg.Sums | msg.Live | msg.Marks | msg.Follow | msg.Members
)
"""What is said about a scope."""


class Replication:
    """Every open scope of this life, and who must hear of what in it."""

    def __init__(
        self,
        info: NodeInfo,
        seeds: tuple[str, ...],
        config: Config,
        rng: Rng,
        now: float,
    ) -> None:
        self.me = info.node
        self.config = config
        self.cluster = Cluster(info, seeds, config, rng, self)
        self.scopes = OpenScopes()
        self.sharded: dict[str, ShardedState] = {}
        """Those of them that are sharded, by their second name."""
        self._rng = rng
        self._next_seqs: dict[str, int] = {}  # of closed scopes: a life never mints twice
        self._sweeping: list[tuple[MemberSet, Owner]] = []
        self._now = now
        self.told: Container[str] | None = None
        self.whole_told = True
        self.wanted: Callable[[str, str], bool] = lambda _scope, _channel: False
        """Whether somebody here still reads the members of that scope and channel."""
        self.replacing: set[str] = set()
        """Clients of mine that end older memberships of their id, on all nodes, where they join."""
        self._open(DEFAULT_SCOPE)
        self._gossip_at = now + self._gossip_pause_s()
        self._gaps = Gaps(self.cluster.peers.get, self._say_all_rows)

    # ---------------------------------------------------------------- time

    @property
    def busy(self) -> bool:
        """Whether a slice waits to be done: of what differs, or of the memory of purged lives."""
        if self._sweeping or any(s.gossip.differing for s in self.scopes.values()):
            return True
        return bool(self.sharded) and any(state.busy for state in self.sharded.values())

    def tick(self, now: float) -> None:
        """Pushes that are due, pulls that got stuck, a round, a slice of sweeping."""
        self._now = now
        for _, state in sorted(self.scopes.items()):
            if state.gossip.pending and now >= state.flush_at:
                self.flush(state, now)
            if state.gossip.pulling:
                for peer, message in state.gossip.moved(now, self.view(state)):
                    self.cluster.send([peer], message)
            if state.gossip.differing:
                peer, live = state.gossip.say_live()
                self._answer(peer, [live])
        for state in self.sharded.values():
            state.tick(now)
        self._gaps.tick(now)
        if now >= self._gossip_at:
            self._gossip_round(now)
        self._sweep()

    def next_deadline(self) -> float:
        """When `tick` has something to do."""
        return min(self._gossip_at, self.next_flush(), self._gaps.next_deadline())

    def next_flush(self) -> float:
        """When the next push is due."""
        due = _NEVER
        for state in self.scopes.values():
            if state.gossip.pending and state.flush_at < due:
                due = state.flush_at
        for sharded in self.sharded.values():
            due = min(due, sharded.next_deadline())
        return due

    # ---------------------------------------------------------------- scopes

    def _open(self, scope: str, *, sharded: bool = False) -> ScopeState:
        first = self._next_seqs.get(scope, 1)
        state: ScopeState
        if sharded:
            shards = ShardedMembers(self.me, first_seq=first)
            state = shard = ShardedState(scope, shards, self.cluster, self._rng)
            shard.wanted = lambda channel: self.wanted(scope, channel)
            self.sharded[shard.second] = shard
        else:
            members = MemberSet(self.me, first_seq=first)
            state = ScopeState(scope, members, self.cluster, self._rng)
        state.members.told = self.told
        self.scopes[scope] = state
        return state

    def _names(self) -> tuple[str, ...]:
        """The open scopes as the node info has them."""
        return tuple(sorted([*self.scopes, *self.sharded]))

    def tell(self, channels: Container[str], *, whole: bool) -> None:
        """Name members of these channels in `Changed`, and all of a `whole` node that moves."""
        self.told, self.whole_told = channels, whole
        for state in self.scopes.values():
            state.members.told = channels

    def open_scope(self, scope: str, *, sharded: bool | None = None) -> None:
        """Take part in an overlay; `sharded` None: as it is open, else in full.

        Raises:
            ConfigError: it is open otherwise, or too many are open.
        """
        if (known := self.scopes.get(scope)) is not None:
            if sharded not in (None, known in self.sharded.values()):
                is_open = "not sharded" if sharded else "sharded"
                raise ConfigError(
                    f"sharded must be as the scope was opened here: {scope!r} is {is_open}; close "
                    "it first"
                )
            return
        self.scopes.check_room(scope, len(self.sharded) + bool(sharded))
        state = self._open(scope, sharded=bool(sharded))
        for peer in self.cluster.peers.values():
            if state.shares(peer):
                state.members.hold(peer.node)
        self.cluster.raise_incarnation(scopes=self._names())
        for peer in self.cluster.reachable():
            if state.shares(peer):
                self.say_rows(state, peer)
        if isinstance(state, ShardedState):
            for _, peer in sorted(self.cluster.peers.items()):
                state.meet(peer, self._now)

    def follow(self, scope: str, channel: str, now: float) -> None:
        """Hold all members of that channel for a while, as those of other scopes always are."""
        if isinstance(state := self.scopes[scope], ShardedState):
            state.follow(channel, now)

    def ask_to_remove(self, scope: str, seqs: Sequence[tuple[NodeId, Ranges]]) -> None:
        """Ask owners to end these memberships."""
        for owner, some in seqs:
            self.cluster.send([owner], msg.Deltas(scope, (Delta(owner, some, {}),)))

    def followed(self, scope: str, channel: str) -> bool | None:
        """See `Engine.followed`."""
        if not isinstance(state := self.scopes[scope], ShardedState):
            return True
        return state.follows.complete(channel) if channel in state.follows else None

    def close_scope(self, scope: str) -> int:
        """Leave an overlay; how many memberships ended."""
        if (state := self.scopes.get(scope)) is None:
            return 0
        state.router.clear()  # who keeps a route of it sees that it ended
        rows, closed = state.members.listing(self.me), Cause.SCOPE_CLOSED
        said: list[Exited | Changed] = [Exited(scope, row[0], row[1], closed) for row in rows]
        for owner in sorted(filter(self.cluster.listed, state.members.owners())):
            left = state.members.listing(owner)  # of others: watchers see them no more
            said.append(Changed(scope, owner, (), left, (), closed, whole=True))
        self._next_seqs[scope] = state.members.next_seq
        if isinstance(state, ShardedState):
            self._next_seqs[scope] += 1  # its marks begin anew at a version of their own
            self.sharded.pop(state.second, None)
        del self.scopes[scope]  # what comes between this and the end, `recover` makes good
        self.cluster.out += said
        self.cluster.raise_incarnation(scopes=self._names())
        return len(rows)

    def view(self, state: ScopeState) -> list[NodeId]:
        """The peers that can be told something of this scope, sorted."""
        return state.full_nodes(self.cluster.reachable())

    def covered(self, state: ScopeState) -> list[NodeId]:
        """The lives whose rows count: up, and in this scope; mine among them. Sorted."""
        up = [x for x in self.cluster.up() if state.members.holds(x)]
        return sorted([*up, self.me])

    # ---------------------------------------------------------------- gossip out

    def flush_scope(self, scope: str, now: float) -> None:
        """Push what is pending in one scope."""
        if (state := self.scopes.get(scope)) is not None:
            self.flush(state, now)
            state.tell(now)

    def flush_all(self, now: float) -> None:
        """Push everything that is pending."""
        for _, state in sorted(self.scopes.items()):
            self.flush(state, now)

    def flush(self, state: ScopeState, now: float) -> None:
        """Push what is pending, and pause in proportion to what that costs: see `PUSH_COST_S`."""
        if not state.gossip.pending:
            return
        state.settle()
        view = [*self.view(state), *state.concerned()]
        targets = [node_id for node_id in view if not self.cluster.peers[node_id].lagging]
        cost_s = PUSH_COST_S * len(targets) * state.gossip.pending_seqs
        longest_s = self.config.push_interval_s
        state.flush_at = now + (min(cost_s, longest_s) if targets else longest_s)
        if targets:
            for message in state.gossip.flush():
                self.cluster.send(targets, message)
        else:
            state.gossip.skip()
        state.pushed(now)

    def say_rows(self, state: ScopeState, peer: Peer) -> None:
        """Deltas go out before the rows that count them."""
        if not state.shares(peer):
            state.say_versions(peer.node)
            return
        self.flush(state, self._now)
        also = state.gossip.dirty_for(peer.node)
        rows = state.gossip.say(self.covered(state), also=also, reply=False)
        peer.allowance.spend(cost([rows]))
        self.cluster.send([peer.node], rows)

    def _gossip_pause_s(self) -> float:
        return self.config.gossip_interval_s * (0.8 + 0.4 * self._rng.random())

    def _gossip_round(self, now: float) -> None:
        self._gossip_at = now + self._gossip_pause_s()
        for _, state in sorted(self.scopes.items()):
            state.weigh()
            view = [x for x in self.view(state) if not self.cluster.peers[x].lagging]
            if view:
                self.flush(state, now)
                peer = self._rng.choice(view)
                rows = state.gossip.round(self.covered(state), peer)
                self.cluster.send([peer], rows)
        for _, sharded in sorted(self.sharded.items()):
            sharded.round(now)

    def recover(self) -> None:
        """Something broke into a write: forget what may be wrong, and compare with everybody."""
        self.cluster.recount()
        self.sharded = {s.second: s for s in self.scopes.values() if isinstance(s, ShardedState)}
        if (scopes := self._names()) != self.cluster.me.scopes:
            self.cluster.raise_incarnation(scopes=scopes)
        for _, state in sorted(self.scopes.items()):
            state.router.clear()
            for owner in [x for x in state.members.owners() if not self.cluster.listed(x)]:
                state.gossip.dirty(owner, self.view(state))
            for peer in map(self.cluster.peers.__getitem__, self.view(state)):
                if not peer.lagging:
                    self.say_rows(state, peer)
        for _, sharded in sorted(self.sharded.items()):
            sharded.recover()

    # ---------------------------------------------------------------- gossip in

    def gossip_in(
        self,
        message: Gossip,
        sender: NodeId,
        now: float,
        *,
        gap_free: bool,
    ) -> None:
        """What somebody says about a scope."""
        state = self.scopes.get(message.scope)
        if state is None:
            if (sharded := self.sharded.get(message.scope)) is not None:
                sharded.gossip_in(message, sender, now)
            else:
                self.cluster.counters["scope_not_open"] += 1
            return
        gossip = state.gossip
        if not isinstance(message, msg.Deltas) and not self.cluster.allows(sender, now):
            return
        match message:
            case msg.Deltas():
                for delta in message.deltas:
                    if state.beyond(delta, self.config.owner_members_max):
                        about = (
                            f"node {delta.owner} has more members in scope {state.scope!r} than "
                            "Config.owner_members_max; the rest is missing here"
                        )
                        self.cluster.noted("owner_full", about, whom=delta.owner)
                        continue
                    try:
                        change = state.members.merge(delta)
                    except Claimed as claim:
                        state.told_lies(claim.beyond, sender, now)
                        continue
                    if change.seqs_met:
                        self.cluster.counters["births_met"] += change.seqs_met
                    self._apply(state, change)
                    if self.replacing:
                        self._give_way(state, change, now)
                if message.answers:
                    self._answer(sender, gossip.answered(message, sender, now))
            case msg.Rows():
                self._rows_in(state, message, sender, now, gap_free=gap_free)
            case msg.Pull():
                self.flush(state, now)
                self._answer(sender, gossip.answer(message))
            case msg.Sums():
                gossip.on_sums(message, sender)
            case msg.Live():
                change, replies = gossip.on_live(message, sender, now)
                self._apply(state, change)
                self._answer(sender, replies)
            case msg.Marks() | msg.Follow() | msg.Members():
                self.cluster.count("marks_misfit")  # they have a scope name of their own
            case _:
                assert_never(message)

    def _rows_in(
        self, state: ScopeState, rows: msg.Rows, sender: NodeId, now: float, *, gap_free: bool
    ) -> None:
        gossip, covered = state.gossip, self.covered(state)
        agrees = gossip.agrees(rows.root, covered, sender)
        if agrees:
            state.agreed(sender, self.cluster.peers.values(), covered)
        if rows.rows is None:
            if not agrees or gossip.is_dirty_for(sender):
                self.say_rows(state, self.cluster.peers[sender])
            return
        compared = gossip.compare(rows, sender, covered, now, gap_free=gap_free)
        if compared.claimed > state.members.next_seq:
            state.told_lies(compared.claimed, sender, now)
        for node_id in compared.strangers:
            self.cluster.learn_indirectly(None, node_id, sender, now)
        if rows.reply and rows.stamp and compared.equal:
            state.equal_stamp[sender] = rows.stamp
            self.cluster.out.append(Agreed(state.scope, sender))
        self._answer(sender, list(compared.messages))
        if not rows.reply:
            self.flush(state, now)
            self._answer(sender, [gossip.reply(covered, rows, sender)])

    def _answer(self, peer: NodeId, replies: list[Message]) -> None:
        self.cluster.peers[peer].allowance.spend(cost(replies))
        for message in replies:
            self.cluster.send([peer], message)

    def deliver(
        self, said: msg.Publication | msg.Addressed, sender: NodeId, now: float, *, late: bool
    ) -> bool:
        """A publication for clients of mine; False if there are none, or it comes too late."""
        if said.after:
            self.gossip_in(msg.Deltas(said.scope, said.after), sender, now, gap_free=False)
        state = None if late else self.scopes.get(said.scope)
        if state is None:
            clients: tuple[str, ...] = ()
        elif isinstance(said, msg.Addressed) and said.counter:  # refused, it goes to another member
            clients = state.clients_for(said)
        else:
            clients = state.receivers(said)
        if clients:
            age = self.cluster.inbound.ages.get(sender)
            self.cluster.out.append(Deliver(sender, said, clients, age))
        else:
            self.cluster.counters["publications_late" if late else "publications_nobody"] += 1
        return bool(clients)

    def gap(self, sender: NodeId, now: float) -> None:
        """Something that was sent did not arrive: do not wait for the next round."""
        peer = self.cluster.peers.get(sender)
        if peer is not None and peer.linked:
            self.cluster.counters["gap_link"] += 1
            self._gaps.seen(peer, now)

    def _say_all_rows(self, peer: Peer) -> None:
        for _, state in sorted(self.scopes.items()):
            if state.scope in peer.info.scopes:
                self.say_rows(state, peer)

    def lagging(self, endpoint: str, *, lagging: bool) -> None:
        """A slow peer gets no pushes, and rows once it has drained."""
        for peer in self.cluster.at(endpoint):
            if peer.lagging == lagging:
                continue
            peer.lagging = lagging
            if not lagging and peer.linked:
                self.cluster.counters["lagging_repaired"] += 1
                self._say_all_rows(peer)

    def _sweep(self) -> None:
        """One slice of the memory of lives that were purged."""
        if self._sweeping:
            members, gone = self._sweeping[-1]
            if members.sweep(gone, self.config.slice_births):
                self._sweeping.pop()

    # ---------------------------------------------------------------- the cluster tells

    def admitted(self, peer: Peer) -> None:
        """A life is held from now on."""
        for state in self.scopes.values():
            if state.shares(peer):
                state.members.hold(peer.node)
        for sharded in self.sharded.values():
            sharded.meet(peer, self._now)

    def state_changed(self, peer: Peer, *, was_up: bool, cause: Cause) -> None:
        """It is listed now, or hidden: its members come and go as one."""
        for _, sharded in sorted(self.sharded.items()):
            sharded.moved(peer, was_up=was_up, cause=cause)
        for _, state in sorted(self.scopes.items()):
            if not state.members.holds(peer.node):
                continue
            state.router.clear()
            if was_up:
                state.gossip.lost(peer.node)
            rows = state.members.listing(peer.node) if self.whole_told else ()
            joined, left = ((), rows) if was_up else (rows, ())
            changed = Changed(state.scope, peer.node, joined, left, (), cause, whole=True)
            self.cluster.out.append(changed)

    def link_changed(self, peer: Peer, now: float) -> None:
        """A new link is compared at once: what was in flight on the old one may be lost."""
        for _, state in sorted(self.scopes.items()):
            state.router.clear()
            if peer.linked and state.shares(peer):
                if peer.new:
                    self._introduce(state, peer)
                else:
                    self.say_rows(state, peer)
        for _, sharded in sorted(self.sharded.items()):
            sharded.link_changed(peer, now)
        if peer.linked:
            peer.new = False
        peer.lagging = False

    def _introduce(self, state: ScopeState, peer: Peer) -> None:
        """Who meets me hears what I have joined; the others speak for themselves.

        Rows of everybody to everybody would be N x N for each node of a cluster that forms. What
        is too long for a frame is pulled, by rows.
        """
        if state.members.size(self.me) > self.config.transfer_births:
            self.say_rows(state, peer)
            return
        for message in state.gossip.mine():
            self.cluster.send([peer.node], message)

    def info_changed(self, peer: Peer, old: NodeInfo, now: float) -> None:
        """Scopes it opened are pulled, those it closed are purged."""
        del old
        for _, state in sorted(self.scopes.items()):
            is_open = state.shares(peer)
            if is_open and not state.members.holds(peer.node):
                state.members.hold(peer.node)
                if peer.linked:
                    self.say_rows(state, peer)
            elif not is_open and state.members.holds(peer.node):
                self._purge(state, peer.node, Cause.SCOPE_CLOSED, listed=peer.up)
        for _, sharded in sorted(self.sharded.items()):
            sharded.meet(peer, now)

    def purged(self, node_id: NodeId, cause: Cause) -> None:
        """Forget what it was in, everywhere."""
        for state in self.scopes.values():
            self._purge(state, node_id, cause, listed=False)
        for sharded in self.sharded.values():
            sharded.forget(node_id)

    def _purge(self, state: ScopeState, node_id: NodeId, cause: Cause, *, listed: bool) -> None:
        if listed and state.members.holds(node_id):
            rows = state.members.listing(node_id)
            self.cluster.out.append(Changed(state.scope, node_id, (), rows, (), cause, whole=True))
        state.gossip.forget(node_id)
        state.equal_stamp.pop(node_id, None)
        state.router.clear()
        gone = state.members.detach(node_id)
        if gone is not None:
            self._sweeping.append((state.members, gone))

    # ---------------------------------------------------------------- mine, where nobody watches

    def add(
        self, scope: str, channel: str, client: str, group: str, meta: bytes, now: float
    ) -> int:
        """My client becomes a member, and who calls knows that and tells whom it concerns.

        Returns:
            0 if it is one, and nothing was done. 2 if the driver has something to do: effects,
            or a flush to wake up for. Else 1: nearly always, where joins come in a row.
        """
        state = self.scopes[scope]
        seq = state.members.add(channel, client, group=group, meta=meta)
        if not seq:
            return 0
        state.router.forget(channel)
        first = not state.fresh
        if first:
            state.fresh = seq
        return self._kept(state, seq, now) if first or now >= state.flush_at else 1

    def end(self, scope: str, channel: str, client: str, now: float) -> int:
        """My client leaves by itself; as `add`, and 0 if it was no member."""
        state = self.scopes[scope]
        seq = state.members.end(channel, client)
        if not seq:
            return 0
        state.router.forget(channel)
        state.ended.append(seq)
        first = len(state.ended) == 1
        return self._kept(state, seq, now) if first or now >= state.flush_at else 1

    def _kept(self, state: ScopeState, seq: int, now: float) -> int:
        """The first that `state` keeps back: something is pending from now on, or is pushed."""
        state.gossip.push(self.me, (seq, seq + 1))
        if now >= state.flush_at:
            self.flush(state, now)
        return 2

    # ---------------------------------------------------------------- any, and everybody is told

    def join(self, event: ev.Join, now: float) -> int:
        """My client becomes a member, or its membership changes."""
        state = self.scopes[event.scope]
        change, seqs = state.members.join(
            event.channel, event.client, group=event.group, meta=event.meta
        )
        state.wrote(self.me, seqs)
        if event.client not in self.replacing or not change.joined:
            self._written(state, change, seqs, now)
        else:
            self._apply(state, change)
            state.gossip.push(self.me, seqs)  # it leaves together with what it ends
            self._end_older(state, [(event.channel, event.client)], now)
            if now >= state.flush_at:
                self.flush(state, now)
        return len(change.joined)

    def update(self, event: ev.Update, now: float) -> int:
        """My member gets other metadata; 0 if it is none, or has no longer those it should have."""
        members = self.scopes[event.scope].members
        seq = members.clients(self.me, event.channel).get(event.client)
        meta = b"" if seq is None else members.extra(self.me, seq)[2]  # noqa: S610
        if seq is None or meta in UNLISTED or event.old not in (None, meta):
            return 0
        self.join(ev.Join(event.scope, event.channel, event.client, meta=event.meta), now)
        return 1

    def join_many(self, event: ev.JoinMany, now: float) -> int:
        """My clients become members, or their memberships change; how many are new.

        One change and one push for all that are.
        """
        state = self.scopes[event.scope]
        known: list[tuple[str, str]] = []
        if event.group or event.meta is not None:
            clients_of = state.members.clients
            known = [row for row in event.rows if row[1] in clients_of(self.me, row[0])]
        change, seqs = state.members.add_many(event.rows, group=event.group, meta=event.meta or b"")
        if seqs:
            state.ledger.wrote(self.me, seqs, removed=False, version=0)
            self._written(state, change, seqs, now)
        if self.replacing:
            rows = [row for row in event.rows if row[1] in self.replacing]
            self._end_older(state, rows, now)
        for channel, client in known:
            self.join(ev.Join(event.scope, channel, client, event.group, event.meta), now)
        if count(seqs) >= PUSHED_AT_ONCE:
            self.flush(state, now)
        return count(seqs)

    def leave(self, event: ev.Leave, now: float) -> int:
        """One membership ends, whoever owns it."""
        row = (event.owner, event.channel, event.client)
        return self.leave_many(ev.LeaveMany(event.scope, [row], event.by_client), now)

    def leave_many(self, event: ev.LeaveMany, now: float) -> int:
        """Memberships end, whoever owns them: one change, and one push, for each owner."""
        state = self.scopes[event.scope]
        seqs: dict[NodeId, list[int]] = {}
        for owner, channel, client in event.rows:
            seq = state.members.clients(owner, channel).get(client)
            if seq is not None:
                seqs.setdefault(owner, []).append(seq)
        found = [(owner, from_seqs(some)) for owner, some in sorted(seqs.items())]
        return self._end(state, found, now, by_client=event.by_client)

    def _end_older(self, state: ScopeState, rows: Sequence[tuple[str, str]], now: float) -> None:
        """End what other nodes have of these: `(channel, client)`, which have joined here."""
        older: dict[NodeId, list[int]] = {}
        for channel, client in rows:
            for owner, clients in state.members.by_owner(channel).items():
                if owner != self.me and client in clients:
                    older.setdefault(owner, []).append(clients[client])
        found = [(owner, from_seqs(seqs)) for owner, seqs in sorted(older.items())]
        self._end(state, found, now)

    def _give_way(self, state: ScopeState, change: Change, now: float) -> None:
        """End mine where another node's client of the same id has joined, if my node id is smaller.

        Who joins later ends the older one. So here are two that did not know of each other: both
        nodes find that out, and one of them ends its own.
        """
        if change.owner < self.me:
            return
        rows = [row[:2] for row in change.joined if row[1] in self.replacing]
        for channel in change.channels:
            theirs = state.members.clients(change.owner, channel).keys()
            rows += [(channel, client) for client in sorted(theirs & self.replacing)]
        clients_of = state.members.clients
        mine = [clients_of(self.me, channel).get(client, 0) for channel, client in rows]
        if seqs := from_seqs(filter(None, mine)):
            self._end(state, [(self.me, seqs)], now)

    def delete_channel(self, event: ev.DeleteChannel, now: float) -> int:
        """Every observed membership and declaration of the channel ends."""
        state = self.scopes[event.scope]
        seqs = state.observed(event.channel) if event.seqs is None else event.seqs
        return self._end(state, seqs, now)

    def _end(
        self,
        state: ScopeState,
        seqs: Sequence[tuple[NodeId, Ranges]],
        now: float,
        *,
        by_client: bool = False,
    ) -> int:
        ended = 0
        for owner, some in seqs:
            change, removed = state.members.remove(owner, some)
            state.wrote(owner, removed, removed=True)
            self._written(state, change, removed, now, by_client=by_client)
            ended += len(change.removed)
        return ended

    def _written(
        self,
        state: ScopeState,
        change: Change,
        seqs: tuple[int, ...],
        now: float,
        *,
        by_client: bool = False,
    ) -> None:
        self._apply(state, change, by_client=by_client)
        state.gossip.push(change.owner, seqs)
        if now >= state.flush_at:
            self.flush(state, now)

    def _apply(self, state: ScopeState, change: Change, *, by_client: bool = False) -> None:
        """After every write and every merge: who must be told, whatever way the news came."""
        if not change.touched:
            return
        owner = change.owner
        state.router.changed(change)
        if owner == self.me and not by_client:
            for channel, client, _, _ in change.removed:
                self.cluster.out.append(Exited(state.scope, channel, client, Cause.OP))
        if self.cluster.listed(owner):
            if change:
                self.cluster.out.append(
                    Changed(
                        state.scope,
                        owner,
                        tuple(change.joined),
                        tuple(change.removed),
                        tuple(change.updated),
                        Cause.OP,
                        channels=tuple(change.channels),
                    )
                )
        elif change.removed:
            # Nobody hears of it from its owner: see to it that all agree before it returns.
            state.gossip.dirty(owner, self.view(state))
