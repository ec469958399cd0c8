"""A state machine: three replicas on an unreliable network, checked against `Textbook`."""

from dataclasses import dataclass

from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, multiple, rule

from crdtpubsub._crdt import admission, memberset
from crdtpubsub._crdt.delta import USUAL, Delta, Extra, OwnerChange, Traits
from crdtpubsub._crdt.intervals import Ranges, contains, difference
from crdtpubsub._crdt.memberset import MemberSet, Owner
from crdtpubsub.names import DECLARATION, NodeId
from tests.crdt import strategies as some
from tests.crdt.oracle import Meaning, Textbook
from tests.crdt.strategies import REPLICAS, canonical, check_indexes, entries, expand

TOP = 1 << 20
ROUNDS_MAX = 30


@dataclass(frozen=True)
class Sent:
    """A delta, and its counterpart in the model."""

    delta: Delta
    meaning: Meaning


@dataclass(frozen=True)
class SentLive:
    """A LIVE record, its sender, and the removals that the record implies in the model."""

    sender: NodeId
    owner: NodeId
    ranges: Ranges
    listed: dict[int, int]
    meaning: Meaning


class MembersAgainstTextbook(RuleBasedStateMachine):
    """Any message may reach any replica in any order, repeatedly, or never.

    `issued` and `ended` are the journal of all adds and removals on all replicas.
    """

    messages = Bundle("messages")
    live_records = Bundle("live_records")

    follows_textbook = True  # a set that clips its ranges lags behind the textbook

    def __init__(self) -> None:
        super().__init__()
        self.real = {r: MemberSet(r) for r in REPLICAS}
        self.textbook = {r: Textbook(r, REPLICAS) for r in REPLICAS}
        self.watched: dict[NodeId, dict[tuple[NodeId, str, str], tuple[int, Extra]]] = {}
        self.gone: list[tuple[NodeId, Owner]] = []
        self.issued: set[tuple[NodeId, int]] = set()
        self.ended: set[tuple[NodeId, int]] = set()
        self.purged = False
        for at in REPLICAS:
            self.watched[at] = {}
            for owner in REPLICAS:
                self.real[at].add_owner(owner)

    # -------------------------------------------------------------- writing

    @rule(
        target=messages,
        at=some.nodes,
        channel=some.channels,
        client=some.clients,
        group=some.groups,
        meta=some.metas,
        traits=some.traits,
    )
    def join_or_update(
        self,
        at: NodeId,
        channel: str,
        client: str,
        *,
        group: str,
        meta: bytes | None,
        traits: Traits,
    ) -> Sent:
        change, ranges = self.real[at].join(channel, client, group=group, meta=meta, traits=traits)
        meaning = self.textbook[at].join(channel, client, group, meta, traits)
        self.issued |= {add[:2] for add in meaning.adds}
        self.watch(at, change)
        if self.follows_textbook:
            assert expand(ranges) == {add[1] for add in meaning.adds}
        return Sent(self.real[at].delta(at, ranges), meaning)

    @rule(
        target=messages,
        at=some.nodes,
        rows=st.lists(st.tuples(some.channels, some.clients), max_size=12),
        group=some.groups,
        meta=some.metas,
        traits=st.dictionaries(some.clients, some.traits.filter(lambda traits: traits != USUAL)),
    )
    def join_many(
        self,
        at: NodeId,
        rows: list[tuple[str, str]],
        group: str,
        meta: bytes | None,
        traits: dict[str, Traits],
    ) -> Sent:
        """Join in bulk, which must equal joining one by one."""
        real, book = self.real[at], self.textbook[at]
        new = [row for row in dict.fromkeys(rows) if row[1] not in real.clients(at, row[0])]
        change, seqs = real.add_many(rows, group=group, meta=meta or b"", traits=traits)
        for channel, client in new:
            meaning = book.join(channel, client, group, meta, traits.get(client, USUAL))
            self.issued |= {add[:2] for add in meaning.adds}
        self.watch(at, change)
        assert len(expand(seqs)) == len(new)
        return Sent(real.delta(at, seqs), book.send(at, expand(seqs)))

    @rule(target=messages, at=some.nodes, owner=some.nodes, ranges=some.asked_ranges)
    def remove(self, at: NodeId, owner: NodeId, ranges: Ranges) -> Sent:
        """Remove a range, which must end exactly the seqs in it that are live at this replica."""
        live = {seq for _, _, seq, _ in entries(self.real[at], owner)}
        expected = {seq for seq in live if contains(ranges, seq)}
        return self._removal(at, owner, ranges, expected)

    @rule(target=messages, at=some.nodes, channel=some.channels, client=some.clients)
    def leave(self, at: NodeId, channel: str, client: str) -> Sent:
        """Leave through `end`, the fast path, which must equal a removal."""
        real = self.real[at]
        expected = real.clients(at, channel).get(client, 0)
        rows = [row for row in real.listing(at, channel) if row[1] == client]
        seq = real.end(channel, client)
        assert seq == expected, "a leave ends the client's own seq"
        seqs = {seq} if seq else set[int]()
        meaning = self.textbook[at].remove(at, seqs)
        self.ended |= {(at, seq) for seq in seqs}
        self.watch(at, OwnerChange(at, removed=rows, touched=bool(seq)))
        return Sent(real.delta(at, some.flatten(seqs)), meaning)

    @rule(target=messages, at=some.nodes, channel=some.channels)
    def del_channel(self, at: NodeId, channel: str) -> object:
        """Remove all observed dots of the channel, of all owners, declarations included."""
        sent = []
        for owner, members in sorted(
            (o, dict(m)) for o, m in self.real[at].by_owner(channel).items()
        ):
            if self.real[at].holds(owner):
                seqs = set(members.values())
                sent.append(self._removal(at, owner, some.flatten(seqs), seqs))
        assert not any(self.real[at].holds(owner) for owner in self.real[at].by_owner(channel)), (
            "a deleted channel has no member of a known owner"
        )
        return multiple(*sent)

    def _removal(self, at: NodeId, owner: NodeId, ranges: Ranges, expected: set[int]) -> Sent:
        change, ended = self.real[at].remove(owner, ranges)
        assert expand(ended) == expected, "a removal ends the observed dots and nothing else"
        meaning = self.textbook[at].remove(owner, expected)
        self.ended |= {(owner, seq) for seq in expected}
        self.watch(at, change)
        return Sent(self.real[at].delta(owner, ended), meaning)

    # -------------------------------------------------------------- the network

    @rule(target=messages, at=some.nodes, owner=some.nodes, ranges=some.asked_ranges)
    def send(self, at: NodeId, owner: NodeId, ranges: Ranges) -> Sent:
        """Send any part of any owner's state, as anti-entropy does."""
        delta = self.real[at].delta(owner, ranges)
        known = {b for b in self.textbook[at].known(owner) if contains(ranges, b)}
        if self.follows_textbook:
            assert expand(delta.ranges) == known, "a delta names what its sender has seen"
        return Sent(delta, self.textbook[at].send(owner, expand(delta.ranges)))

    @rule(target=messages, at=some.nodes, owner=some.nodes, seqs_max=st.integers(1, 3))
    def send_in_slices(self, at: NodeId, owner: NodeId, seqs_max: int) -> object:
        """Send each slice as a separate message, to be lost, repeated or reordered."""
        whole = self.real[at].delta(owner, (1, TOP))
        meaning = self.textbook[at].send(owner, expand(whole.ranges))
        slices = list(whole.slices(seqs_max))
        assert sorted(b for s in slices for b in expand(s.ranges)) == sorted(expand(whole.ranges))
        return multiple(*(Sent(s, meaning.cut(expand(s.ranges))) for s in slices))

    @rule(target=messages, sent=messages, ranges=some.some_ranges)
    def split_on_the_way(self, sent: Sent, ranges: Ranges) -> Sent:
        cut = some.restricted(sent.delta, ranges)
        return Sent(cut, sent.meaning.cut(expand(cut.ranges)))

    @rule(to=some.nodes, sent=messages)
    def deliver(self, to: NodeId, sent: Sent) -> None:
        before = canonical(self.real[to])
        change = self.real[to].merge(sent.delta)
        self.textbook[to].merge(sent.meaning)
        self.watch(to, change)
        assert change.touched == (canonical(self.real[to]) != before)

    @rule(target=live_records, at=some.nodes, owner=some.nodes, ranges=some.asked_ranges)
    def send_live(self, at: NodeId, owner: NodeId, ranges: Ranges) -> SentLive:
        seen, listed = self.real[at].live(owner, ranges)
        meaning = self.textbook[at].send(owner, expand(seen))
        return SentLive(at, owner, seen, listed, Meaning(owner, tombs=meaning.tombs))

    @rule(target=messages, to=some.nodes, live=live_records)
    def deliver_live(self, to: NodeId, live: SentLive) -> object:
        """Deliver a LIVE record of any age. The resulting deltas are sent, not yet delivered."""
        here, book = self.real[to], self.textbook[to]
        known, alive = book.known(live.owner), book.live(live.owner)
        change, push, pull = here.merge_live(live.owner, live.ranges, live.listed)
        book.merge(live.meaning)
        self.watch(to, change)
        if not here.holds(live.owner):
            assert not push
            assert not pull
            return multiple()
        if self.follows_textbook:
            versions = {b: book.extra(live.owner, b).version for b in alive}
            versions.update(dict.fromkeys(known - alive.keys(), TOP))
            ahead = {b for b, v in live.listed.items() if b in versions and versions[b] > v}
            behind = {b for b, v in live.listed.items() if versions.get(b, -1) < v}
            assert expand(push) == ahead
            assert expand(pull) == behind
        answers = [(to, push), (live.sender, pull)]
        return multiple(*(self.send(at, live.owner, ranges) for at, ranges in answers))

    # -------------------------------------------------------------- forgetting an owner

    @rule(at=some.nodes, owner=some.nodes)
    def purge(self, at: NodeId, owner: NodeId) -> None:
        if at == owner:
            return
        gone = self.real[at].detach(owner)
        assert (gone is not None) == (owner in self.textbook[at].owners)
        if gone is not None:
            self.gone.append((at, gone))
        self.textbook[at].forget(owner)
        self.watched[at] = {k: v for k, v in self.watched[at].items() if k[0] != owner}
        self.purged = True

    @rule()
    def sweep_a_slice(self) -> None:
        self.gone = [(at, gone) for at, gone in self.gone if not self.real[at].sweep(gone, 1)]

    @rule(at=some.nodes, owner=some.nodes)
    def admit(self, at: NodeId, owner: NodeId) -> None:
        """Admit an owner, possibly before its old state is swept."""
        self.real[at].add_owner(owner)
        self.textbook[at].owners.add(owner)

    # -------------------------------------------------------------- invariants

    def watch(self, at: NodeId, change: OwnerChange) -> None:
        """Apply `change` to a watcher that has built its view from changes alone."""
        seen = self.watched[at]
        assert change.touched or not change
        for channel, client, seq, extra in change.removed:
            assert seen.pop((change.owner, channel, client)) == (seq, extra)
        for channel, client, seq, extra in change.joined:
            assert (change.owner, channel, client) not in seen
            seen[change.owner, channel, client] = (seq, extra)
        for channel, client, seq, extra in change.updated:
            old_seq, old = seen[change.owner, channel, client]
            assert old_seq == seq
            assert old.version < extra.version
            seen[change.owner, channel, client] = (seq, extra)

    @invariant()
    def every_replica_shows_what_the_textbook_shows(self) -> None:
        """Entries, owners and seen seqs equal those of the model."""
        if not self.follows_textbook:
            return
        for at, real in self.real.items():
            book = self.textbook[at]
            shown = {
                (owner, ch, cl, seq, extra)
                for owner in real.owners()
                for ch, cl, seq, extra in entries(real, owner)
            }
            assert shown == book.shown()
            assert set(real.owners()) == book.owners
            for owner in real.owners():
                assert expand(real.seen(owner)) == book.known(owner)

    @invariant()
    def replicas_agree_with_the_journal(self) -> None:
        """Each live seq was added, each other seen seq was removed, and members are unique."""
        for real in self.real.values():
            for owner in real.owners():
                live = {seq for _, _, seq, _ in entries(real, owner)}
                seen = expand(real.seen(owner))
                assert live <= seen
                assert {(owner, b) for b in live} <= self.issued
                assert {(owner, b) for b in seen - live} <= self.ended
                rows = [(ch, cl) for ch, cl, _, _ in entries(real, owner)]
                assert len(rows) == len(set(rows)) == real.size(owner)

    @invariant()
    def sums_and_indexes_are_those_of_a_recomputation(self) -> None:
        """The channel index has exactly the entries of the known owners."""
        for at, real in self.real.items():
            real.check()
            if not any(who == at for who, _ in self.gone):
                check_indexes(real)
            for channel in some.CHANNELS:
                shown = {owner: dict(m) for owner, m in real.by_owner(channel).items()}
                for owner in real.owners():
                    here = dict(real.clients(owner, channel))
                    assert shown.get(owner, {}) == here, "a stale or missing member"

    @invariant()
    def a_watcher_knows_the_members(self) -> None:
        for at, real in self.real.items():
            shown = {
                (owner, channel, client): (seq, extra)
                for owner in real.owners()
                for channel, client, seq, extra in real.listing(owner)
            }
            assert self.watched[at] == shown
            assert all(client != DECLARATION for _, _, client in shown)

    def teardown(self) -> None:
        """Gossip until nothing changes; all replicas must then equal the journal."""
        for at, real in self.real.items():
            for owner in REPLICAS:
                real.add_owner(owner)
                self.textbook[at].owners.add(owner)
        for _ in range(ROUNDS_MAX):
            if sum(self._gossip(a, b) for a in REPLICAS for b in REPLICAS) == 0:
                break
        else:
            raise AssertionError("gossip is never quiet")
        first, *rest = (canonical(real) for real in self.real.values())
        assert all(state == first for state in rest)
        sums = [{o: real.sum(o) for o in REPLICAS} for real in self.real.values()]
        assert all(each == sums[0] for each in sums)
        members = {(o, row[2]) for o, (_, rows) in first.items() for row in rows}
        assert self.issued - self.ended <= members <= self.issued
        if not self.purged:  # a purge may drop the only copy of a removal
            assert members == self.issued - self.ended

    def undo(self) -> None:
        """Restore the globals that the constructor patched."""

    def _gossip(self, source: NodeId, to: NodeId) -> bool:
        """Send all state one way in small chunks, lowest first; return whether `to` changed."""
        changed = False
        real = self.real[source]
        for owner in REPLICAS:
            rest = real.seen(owner)
            while rest:
                part = real.prefix(owner, rest, 2)
                part = part or rest
                change = self.real[to].merge(real.delta(owner, part))
                self.watch(to, change)
                changed |= change.touched
                rest = difference(rest, part)
        return changed


class ClippedAgainstJournal(MembersAgainstTextbook):
    """The machine with `RANGES_MAX = 3`: a set may lag, but must agree with the journal."""

    follows_textbook = False
    ranges_max = 3

    def __init__(self) -> None:
        self._ranges_max = admission.RANGES_MAX
        for module in (admission, memberset):  # both modules have the constant
            module.RANGES_MAX = self.ranges_max  # type: ignore[attr-defined]
        super().__init__()

    def teardown(self) -> None:
        try:
            super().teardown()
        finally:
            self.undo()

    def undo(self) -> None:
        for module in (admission, memberset):
            module.RANGES_MAX = self._ranges_max  # type: ignore[attr-defined]
