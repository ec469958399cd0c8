"""Who is in which channel, on every node: one observed-remove set per scope.

Only the owner adds, so a birth is the owner's counter and a dot is `(owner, seq)`.
Anyone removes. There are no tombstones and no log: per owner the set keeps the births it
has *seen*, as runs, and the entries that are *live*; seen and not live means removed.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final

from crdtpubsub import fast
from crdtpubsub.crdt.admission import JUMP_MAX, RANGES_MAX, SEQS_END, admissible, in_a_row
from crdtpubsub.crdt.delta import PATTERN, PLAIN, UNLISTED, Change, Delta, Extra
from crdtpubsub.crdt.intervals import (
    EMPTY,
    Ranges,
    contains,
    count,
    difference,
    from_seqs,
    intersection,
    top,
    union,
)
from crdtpubsub.crdt.owner import NO_CLIENTS, NO_GROUPS, Clients, Listing, Owner
from crdtpubsub.crdt.patterns import Patterns
from crdtpubsub.crdt.seq_index import SeqIndex
from crdtpubsub.names import DECLARATION, NodeId

__all__ = ["RANGES_MAX", "Claimed", "MemberSet", "Owner"]


class Claimed(Exception):
    """A peer asserted births of mine, below `beyond`, that I never minted; state unchanged."""

    def __init__(self, beyond: int, minted: int) -> None:
        super().__init__(f"births up to {beyond - 1}; the last minted is {minted}")
        self.beyond = beyond


_NOBODY: Final[Mapping[NodeId, Clients]] = {}
NO_MARKS: Final[Mapping[str, bytes]] = {}


class MemberSet:
    """Mergeable in any order; of a concurrent join and removal, the join wins.

    Laws, for all states a, b, c reached by histories (tests/crdt/test_memberset_laws.py):

        a | b = b | a              in any order
        (a | b) | c = a | (b | c)  in any grouping
        a | a = a                  any number of times
        a <= a | b                 nothing seen is ever unseen
        m(a) = a | delta(m, a)     a write and its delta say the same

    Precondition: a `NodeId` names one life of one process, and it adds only through its own
    set. Two lives that mint births under one id lose members when they merge.

    Sources: Bieniusa et al., arXiv:1210.3368 (the optimised OR-set);
    Almeida, Shoker, Baquero, arXiv:1603.01529 (delta-state CRDTs and causal deltas).
    """

    def __init__(self, me: NodeId, *, first_seq: int = 1) -> None:
        """An empty set of node `me`, whose next join gets a birth of at least `first_seq`."""
        self.me = me
        self._owners: dict[NodeId, Owner] = {}
        # channel -> owner -> that owner's own `channels[channel]`, the same object.
        self._by_channel: dict[str, dict[NodeId, Clients]] = {}
        self._next = first_seq
        self.patterns = Patterns()
        self._by_table = fast.enabled
        self.told: Container[str] | None = None
        """Of who joined other channels than these in a row, `Change.channels` tells; None: all."""
        # What a closed scope of the same life had minted is over.
        self._mine = self.hold(me)
        self._mine.seen = (1, first_seq) if first_seq > 1 else EMPTY

    # ---------------------------------------------------------------- what it holds

    @property
    def next_seq(self) -> int:
        """The birth my next join will get."""
        return self._next

    def owners(self) -> Iterable[NodeId]:
        """Every life held, mine included, in the order of admission."""
        return self._owners.keys()

    def holds(self, owner: NodeId) -> bool:
        """Whether `owner` was admitted and not purged."""
        return owner in self._owners

    def hold(self, owner: NodeId) -> Owner:
        """Admit a life: only what is held is ever stored. Idempotent."""
        return self._owners.get(owner) or self._owners.setdefault(
            owner, Owner(owner, self.patterns)
        )

    def seen(self, owner: NodeId) -> Ranges:
        """The births of `owner` seen here; empty if it is not held."""
        held = self._owners.get(owner)
        return EMPTY if held is None else held.seen

    def size(self, owner: NodeId) -> int:
        """How many entries of `owner` are live here, declarations included."""
        return self.tally(owner)[1]

    def total(self) -> int:
        """How many entries are live here, of all owners."""
        return sum([len(held.seqs) for held in self._owners.values()])

    def sum(self, owner: NodeId) -> int:
        """The order-free 64-bit sum over the live `(seq, version)` of `owner`."""
        return self.tally(owner)[2]

    def tallies(self) -> list[tuple[NodeId, Ranges, int]]:
        """`(owner, seen, sum)` of every life held: who changed says another one."""
        return [(owner, held.seen, held.seqs.sum) for owner, held in self._owners.items()]

    def tally(self, owner: NodeId) -> tuple[Ranges, int, int]:
        """`(seen, size, sum)` of one owner."""
        held = self._owners.get(owner)
        return (EMPTY, 0, 0) if held is None else (held.seen, len(held.seqs), held.seqs.sum)

    def sum_within(self, owner: NodeId, ranges: Ranges) -> int:
        """The same over the live births inside `ranges`."""
        held = self._owners.get(owner)
        return 0 if held is None else held.seqs.sum_within(ranges, held.extras)

    def channel_names(self) -> Iterable[str]:
        """Every channel that somebody held is in or has declared."""
        return self._by_channel.keys()

    def names(self, owners: Iterable[NodeId]) -> set[str]:
        """The channels in which these have members or a declaration."""
        return set().union(*[held.names() for held in map(self._owners.get, owners) if held])

    def census(self, owners: Sequence[NodeId]) -> tuple[int, int]:
        """How many channels that are, and how many members."""
        members = 0
        for held in filter(None, map(self._owners.get, owners)):
            declared = sum([DECLARATION in clients for clients in held.channels.values()])
            members += len(held.seqs) - declared - sum(map(len, held.unlisted.values()))
        return len(self.names(owners)), members

    def by_owner(self, channel: str) -> dict[NodeId, Mapping[str, int]]:
        """Owner -> client id -> birth in `channel`. Declarations are the client id `''`.

        The inner mappings are live views: read them under the lock.
        """
        return {
            owner: clients
            for owner, clients in self._by_channel.get(channel, _NOBODY).items()
            # By identity: what a detached owner left behind is not shown when it returns.
            if (held := self._owners.get(owner)) and held.channels.get(channel) is clients
        }

    def clients(self, owner: NodeId, channel: str) -> Mapping[str, int]:
        """Client id -> birth of one owner in one channel. A live view."""
        held = self._owners.get(owner)
        return NO_CLIENTS if held is None else held.channels.get(channel, NO_CLIENTS)

    def grouped(self, owner: NodeId, channel: str) -> Mapping[str, str]:
        """Client id -> queue group, of the clients in one. A live view."""
        held = self._owners.get(owner)
        return NO_GROUPS if held is None else held.grouped.get(channel, NO_GROUPS)

    def unlisted(self, owner: NodeId, channel: str) -> Mapping[str, bytes]:
        """Client id -> `HIDDEN` or `PATTERN`, of the clients that are not listed. A live view."""
        held = self._owners.get(owner)
        return NO_MARKS if held is None else held.unlisted.get(channel, NO_MARKS)

    def subscribers(self, channel: str) -> dict[NodeId, set[str]]:
        """Owner -> clients that subscribe to a pattern that matches `channel`."""
        found: dict[NodeId, set[str]] = {}
        for pattern in self.patterns.matching(channel) if self.patterns else ():
            by_owner = self.by_owner(pattern)
            if not by_owner:
                self.patterns.forget(pattern)
            for owner in by_owner:
                marks = self.unlisted(owner, pattern)
                if clients := {client for client, mark in marks.items() if mark == PATTERN}:
                    found.setdefault(owner, set()).update(clients)
        return found

    def hears(self, owner: NodeId, channel: str, client: str) -> bool:
        """Whether that client gets what is published to `channel`, as a member or by a pattern."""
        if client in self.clients(owner, channel):
            return True
        return client in self.subscribers(channel).get(owner, ())

    def channels_of(self, owner: NodeId) -> Iterable[str]:
        """The channels `owner` is in or has declared. A live view."""
        held = self._owners.get(owner)
        return () if held is None else held.channels.keys()

    def has_some(self, owner: NodeId, ranges: Ranges) -> bool:
        """Whether one of these births of `owner` is live here."""
        held = self._owners.get(owner)
        return held is not None and next(held.seqs.within(ranges), None) is not None

    def extra(self, owner: NodeId, seq: int) -> Extra:
        """Version, group and metadata of a live birth."""
        held = self._owners.get(owner)
        return PLAIN if held is None else held.extras.get(seq, PLAIN)

    def listing(self, owner: NodeId, channel: str | None = None, prefix: str = "") -> Listing:
        """Every membership of `owner`, or of one channel or a prefix; declarations left out."""
        held = self._owners.get(owner)
        return Listing({}, {}) if held is None else held.listing(channel, prefix)

    # ---------------------------------------------------------------- telling others

    def delta(self, owner: NodeId, ranges: Ranges) -> Delta:
        """What is known here about those of `ranges` that were seen."""
        held = self._owners.get(owner)
        return Delta(owner, EMPTY, {}) if held is None else held.delta(ranges)

    def live(self, owner: NodeId, ranges: Ranges) -> tuple[Ranges, dict[int, int]]:
        """The same without bodies: the runs seen, and birth -> version of what is live in them."""
        held = self._owners.get(owner)
        return (EMPTY, {}) if held is None else held.live(ranges)

    def prefix(self, owner: NodeId, ranges: Ranges, live_max: int) -> Ranges:
        """As much of `ranges`, from the lowest on, as holds at most `live_max` live births here."""
        held = self._owners.get(owner)
        return ranges if held is None else held.prefix(ranges, live_max)

    # ---------------------------------------------------------------- lives

    def detach(self, owner: NodeId) -> Owner | None:
        """Forget a life at once, as if never met; `sweep` what is returned, in slices.

        `seen` and the entries go together: entries without what was seen would be taken for
        news, what was seen without entries for removals.
        """
        assert owner != self.me, "a node does not forget itself"
        return self._owners.pop(owner, None)

    def sweep(self, gone: Owner, channels_max: int) -> bool:
        """Drop up to `channels_max` channels of a detached owner; True when nothing is left."""
        for _ in range(min(channels_max, len(gone.channels))):
            channel, clients = gone.channels.popitem()
            by_owner = self._by_channel.get(channel)
            # By identity: the life may have been admitted again in the meantime.
            if by_owner is not None and by_owner.get(gone.node) is clients:
                del by_owner[gone.node]
                if not by_owner:
                    del self._by_channel[channel]
        return not gone.channels

    # ---------------------------------------------------------------- writing

    def join(
        self, channel: str, client: str, *, group: str = "", meta: bytes | None = None
    ) -> tuple[Change, Ranges]:
        """Make my `client` a member of `channel`; the births to push are returned beside it.

        If it is one already this is an update: same birth, next version, so that it loses to
        a concurrent removal. `meta` None leaves the metadata as they are; if then nothing
        would differ, nothing is done.
        """
        seq = self.add(channel, client, group=group, meta=meta or b"")
        if not seq:
            seq = self._mine.channels[channel][client]
            return self._update(self._mine, channel, client, seq, group, meta)
        change = Change(self.me, touched=True)
        if client != DECLARATION:
            change.joined.append((channel, client, seq, (0, group, meta or b"")))
        return change, (seq, seq + 1)

    def add(self, channel: str, client: str, *, group: str = "", meta: bytes = b"") -> int:
        """The same for one that is no member there: its birth. Of a member 0, and nothing is done.

        Nothing is made that is not kept: who calls knows what has changed.
        """
        held = self._mine
        clients = held.channels.get(channel)
        if clients is not None and client in clients:
            return 0
        seq = self._next
        try:
            self._next = seq + 1
            held.seen = (1, seq + 1)  # my own births have no gap
            if clients is None:
                clients = self._begin(held, channel)
            if group or meta:
                held.put_extra(channel, client, seq, (0, group, meta))
            clients[client] = seq
            held.seqs.put(seq, (channel, client), 0)
        except BaseException:
            self._rebuild(held)
            raise
        return seq

    def add_many(
        self, rows: Iterable[tuple[str, str]], *, group: str = "", meta: bytes = b""
    ) -> tuple[Change, Ranges]:
        """`add` for each `(channel, client)`, table by table: their births are one run to push.

        Who is a member there already, or is named twice, is passed over.
        """
        held, first = self._mine, self._next
        seq, before, there = first, None, NO_CLIENTS
        entries: dict[str, Clients] = {}
        clients: Clients = {}
        run: list[str | None] = []
        for channel, client in rows:
            if channel != before:  # else the name that came first is kept, and the others are not
                before, there = channel, held.channels.get(channel, NO_CLIENTS)
                clients = entries.setdefault(channel, {})
            if client not in there and client not in clients:
                clients[client] = seq
                run += (before, client)
                seq += 1
        if not all(entries.values()):
            entries = {channel: some for channel, some in entries.items() if some}
        if seq == first:
            return Change(self.me), EMPTY
        extra = (0, group, meta)
        extras = dict.fromkeys(range(first, seq), extra) if extra != PLAIN else {}
        seqs = (first, seq)
        try:
            self._next = seq
            return self._put_in_a_row(held, Delta(self.me, seqs, entries, extras), run), seqs
        except BaseException:
            self._rebuild(held)
            raise

    def end(self, channel: str, client: str) -> int:
        """My client is no member any more: the birth that ended, or 0 if it was none."""
        held = self._mine
        seq = held.channels.get(channel, NO_CLIENTS).get(client, 0)
        if seq:
            try:
                self._take_out(held, channel, client, seq)
            except BaseException:
                self._rebuild(held)
                raise
        return seq

    def _update(
        self, held: Owner, channel: str, client: str, seq: int, group: str, meta: bytes | None
    ) -> tuple[Change, Ranges]:
        version, old_group, old_meta = held.extras.get(seq, PLAIN)
        if meta is None or not UNLISTED.isdisjoint((meta, old_meta)):  # a mark stays to the end
            meta = old_meta
        extra = (version + 1, group or old_group, meta)
        change = Change(self.me, touched=True)
        if extra[1:] == (old_group, old_meta):
            return Change(self.me), EMPTY
        try:
            self._reversion(held, channel, client, seq, extra, change)
        except BaseException:
            self._rebuild(held)
            raise
        return change, (seq, seq + 1)

    def remove(self, owner: NodeId, ranges: Ranges) -> tuple[Change, Ranges]:
        """End every membership of `owner` among `ranges` that is live here.

        Anyone may. Only dots observed here end: runs are cut to what was seen. Returned
        beside the change: the births that did end, to push.
        """
        held = self._owners.get(owner)
        if held is None:
            return Change(owner), EMPTY
        ended = from_seqs(held.seqs.within(intersection(ranges, held.seen)))
        if not ended:
            return Change(owner), EMPTY
        return self.merge(Delta(owner, ended, {})), ended

    def skip(self, beyond: int) -> Ranges:
        """Mint no birth below `beyond`: others were told lies about them. Returned: what to push.

        At most `JUMP_MAX` are skipped at a time, which others follow; then call it again.
        """
        beyond = min(beyond, self._next + JUMP_MAX, SEQS_END)
        if beyond <= self._next:
            return EMPTY
        skipped = (self._next, beyond)
        held = self._owners[self.me]
        try:
            self._next = beyond
            held.seen = union(held.seen, skipped)
        except BaseException:
            self._rebuild(held)
            raise
        return skipped

    # ---------------------------------------------------------------- merging

    def merge(self, delta: Delta) -> Change:
        """Join `delta` into this set; say what changed. O(delta), whatever the set holds.

        The delta must come from one who had seen all of its runs. Of an owner that is not
        held nothing is stored. About my own life I am the authority: of births beyond my own
        top, and of entries I do not have, nothing is believed.

        Raises:
            Claimed: births of mine that I never minted; nothing was changed.
        """
        held = self._owners.get(delta.owner)
        if held is None:
            return Change(delta.owner)
        mine = delta.owner == self.me
        if mine and top(delta.ranges) > self._next:
            raise Claimed(top(delta.ranges), self._next - 1)
        if self._by_table and not mine and (run := in_a_row(held.seen, delta)) is not None:
            fresh = self._merge_in_a_row(held, delta, run)
            if fresh is not None:
                return fresh
        ranges = admissible(held.seen, delta.ranges)
        seen_before = held.seen
        seen = union(seen_before, ranges)
        change = Change(delta.owner, touched=seen != seen_before)
        listed = set(delta.seqs())
        try:
            for seq in [b for b in held.seqs.within(ranges) if b not in listed]:
                self._drop(held, seq, change)
            if not mine:
                self._merge_entries(held, delta, ranges, change)
            held.seen = seen
        except BaseException:
            self._rebuild(held)
            raise
        return change

    def _merge_in_a_row(self, held: Owner, delta: Delta, run: list[str | None]) -> Change | None:
        """The same for births beyond all those seen, table by table in place of row by row.

        None: somebody is a member there already, by an older birth; nothing was changed.
        """
        for channel, clients in delta.entries.items():
            mine = held.channels.get(channel)
            if mine is not None and not mine.keys().isdisjoint(clients):
                return None
        try:
            return self._put_in_a_row(held, delta, run)
        except BaseException:
            self._rebuild(held)
            raise

    def _put_in_a_row(self, held: Owner, delta: Delta, run: list[str | None]) -> Change:
        """All of `delta`, of which nobody is a member there yet; `run`: see `in_a_row`."""
        first, extras, told = delta.ranges[0], delta.extras, self.told
        seen = union(held.seen, delta.ranges)
        change = Change(held.node, touched=True)
        for seq, extra in extras.items():  # first, as for one by one
            at = 2 * (seq - first)
            held.put_extra(run[at] or "", run[at + 1] or "", seq, extra)
        for channel, clients in delta.entries.items():
            (held.channels.get(channel) or self._begin(held, channel)).update(clients)
            if told is not None and channel not in told:
                change.channels.append(channel)
                continue
            change.joined += [
                (channel, client, seq, extras.get(seq, PLAIN))
                for client, seq in clients.items()
                if client != DECLARATION
            ]
        held.seqs.put_run(first, run, extras)
        held.seen = seen
        return change

    def _merge_entries(self, held: Owner, delta: Delta, ranges: Ranges, change: Change) -> None:
        whole = ranges == delta.ranges
        frontier = top(held.seen)
        for channel, clients in delta.entries.items():
            mine = held.channels.get(channel, NO_CLIENTS)
            for client, seq in clients.items():
                current = mine.get(client)
                if current == seq:
                    extra = delta.extras.get(seq, PLAIN)
                    if extra[0] > held.extras.get(seq, PLAIN)[0]:
                        self._reversion(held, channel, client, seq, extra, change)
                    continue
                if not whole and not contains(ranges, seq):
                    continue  # its run was not admitted: it comes again
                if seq < frontier and contains(held.seen, seq):
                    continue  # seen and not live: it was removed here
                if current is not None:
                    # The owner minted the larger one after the smaller had ended.
                    if current > seq:
                        continue
                    change.seqs_met += 1
                    self._drop(held, current, change)
                self._insert(held, channel, client, seq, delta.extras.get(seq, PLAIN), change)
                mine = held.channels[channel]

    def merge_live(
        self, owner: NodeId, ranges: Ranges, listed: Mapping[int, int]
    ) -> tuple[Change, Ranges, Ranges]:
        """Merge a delta without bodies: of `ranges`, exactly `listed` is live there.

        `listed` is birth -> version.

        Returns:
            The change, the births to tell the sender about (removed or newer here), and the
            births to pull from it (unseen or older here). Only what is unlisted is marked
            as seen: a listed birth is not seen before its entry is in.
        """
        held = self._owners.get(owner)
        if held is None:
            return Change(owner), EMPTY, EMPTY
        if owner == self.me:
            ranges = intersection(ranges, (1, self._next)) if self._next > 1 else EMPTY
        tell: list[int] = []
        pull: list[int] = []
        for seq, version in listed.items():
            if not contains(ranges, seq):
                continue
            if not contains(held.seen, seq):
                pull.append(seq)
            elif held.seqs.get(seq) is None:
                tell.append(seq)
            else:
                here = held.extras.get(seq, PLAIN)[0]
                if here > version:
                    tell.append(seq)
                elif here < version and owner != self.me:
                    pull.append(seq)
        unlisted = difference(ranges, from_seqs(listed))
        return self.merge(Delta(owner, unlisted, {})), from_seqs(tell), from_seqs(pull)

    # ---------------------------------------------------------------- the only hands on entries

    def _begin(self, held: Owner, channel: str) -> Clients:
        clients = held.channels[channel] = {}
        self._by_channel.setdefault(channel, {})[held.node] = clients
        return clients

    def _insert(
        self, held: Owner, channel: str, client: str, seq: int, extra: Extra, change: Change
    ) -> None:
        clients = held.channels.get(channel)
        if clients is None:
            clients = self._begin(held, channel)
        change.touched = True
        # The extra first: an entry caught between the two without it would stay wrong for ever
        # (version 0 either way: no sum differs). An extra without its entry is swept up.
        if extra != PLAIN:
            held.put_extra(channel, client, seq, extra)
        clients[client] = seq
        held.seqs.put(seq, (channel, client), extra[0])
        if client != DECLARATION:
            change.joined.append((channel, client, seq, extra))

    def _reversion(
        self, held: Owner, channel: str, client: str, seq: int, extra: Extra, change: Change
    ) -> None:
        change.touched = True
        held.seqs.reversion(seq, held.extras.get(seq, PLAIN)[0], extra[0])
        held.put_extra(channel, client, seq, extra)
        if client != DECLARATION:
            change.updated.append((channel, client, seq, extra))

    def _drop(self, held: Owner, seq: int, change: Change) -> None:
        key = held.seqs.get(seq)
        assert key is not None, "only what is live is dropped"
        channel, client = key
        change.touched = True
        extra = self._take_out(held, channel, client, seq)
        if client != DECLARATION:
            change.removed.append((channel, client, seq, extra))

    def _take_out(self, held: Owner, channel: str, client: str, seq: int) -> Extra:
        """Every removal there is. It goes by the *birth*: the key may have a newer one."""
        clients = held.channels[channel]
        extra = held.extras.get(seq, PLAIN)
        if clients.get(client) == seq:
            del clients[client]
            if not clients:
                del held.channels[channel]
                by_owner = self._by_channel[channel]
                if by_owner.get(held.node) is clients:
                    del by_owner[held.node]
                    if not by_owner:
                        del self._by_channel[channel]
        # The extra last: an entry that outlived it would have fallen back to version 0.
        if extra is not PLAIN:
            held.drop_extra(channel, client, seq)
        held.seqs.remove(seq, extra[0])
        return extra

    def _rebuild(self, held: Owner) -> None:
        """Make the derived fields anew from `channels`, `extras` and `seen`.

        Called when an exception (a KeyboardInterrupt, say) broke into a commit. What is live
        and not marked as seen was in the middle of being added; to mark it is honest.
        """
        seqs = SeqIndex()
        for channel, clients in list(held.channels.items()):
            if not clients:
                del held.channels[channel]
                continue
            self._by_channel.setdefault(channel, {})[held.node] = clients
            for client, seq in clients.items():
                seqs.put(seq, (channel, client), held.extras.get(seq, PLAIN)[0])
        for channel, by_owner in list(self._by_channel.items()):
            if channel not in held.channels:
                by_owner.pop(held.node, None)
            if not by_owner:
                del self._by_channel[channel]
        live = from_seqs(b for clients in held.channels.values() for b in clients.values())
        held.extras = {b: extra for b, extra in held.extras.items() if contains(live, b)}
        held.derive(seqs)
        held.seen = union(held.seen, live)
        if held.node == self.me and self._next > 1:
            held.seen = union(held.seen, (1, self._next))  # minted, never in: nobody will add it

    def check(self) -> None:
        """Assert every invariant by recomputation. O(everything): for tests and the simulator."""
        for node, held in self._owners.items():
            held.check()
            for channel, clients in held.channels.items():
                assert self._by_channel[channel][node] is clients, "index out of step"
            assert len(held.seen) <= 2 * RANGES_MAX, "too many runs"
        assert count(self._owners[self.me].seen) == self._next - 1, "own births have a gap"
