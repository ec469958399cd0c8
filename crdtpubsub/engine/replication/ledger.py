"""The changes of this node in one scope that some peer has not confirmed yet.

A token names these changes, and `synced` asks about them. They pass through three pages:

    fresh    collects new changes
    sealed   waits until the linked peers have confirmed it, while `fresh` fills again
    missed   has what only an unlinked peer lacks, until that peer is back

A token has a limit. Beyond it, a page is *summarised* by its last removal and update: a peer gets
the earlier ones ahead of these, also on a new link (see `Ledger.summarised`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from crdtpubsub.crdt.intervals import EMPTY, Ranges, count, difference, from_seqs, union
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.crdt.token import TOKEN_NUMBERS_MAX, Token, Writes, combined, numbers
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.membership.peers import KnownPeer
from crdtpubsub.engine.replication.queries import Queries, Query
from crdtpubsub.names import NodeId

SEAL_S: Final = 0.5
SEAL_BUSY_S: Final = 0.05
BUSY_CHANGES: Final = 128
"""A page is sealed after `SEAL_S`, or after `SEAL_BUSY_S` if it has `BUSY_CHANGES` changes."""

PEERS_PER_SEAL: Final = 4
"""With more peers, both times grow in proportion, which bounds the answers a second."""

PAUSE_PER_PEER_S: Final = 1.0
"""Each peer beyond `PEERS_PER_SEAL` adds this to the pause before an ASK is repeated. A slow peer
then gets about one repeat a second from all nodes together. No caller waits for these ASKs."""

SEALED_MAX_S: Final = 10.0
"""A linked peer that has not confirmed by then, or after two pauses, is treated as unlinked."""

NUMBERS_MAX: Final = 8192
MISSED_NUMBERS_MAX: Final = 512
"""Beyond this many numbers, a page keeps only the range that one owner's changes span. The limit
of `missed` is lower, to keep tokens small: an unlinked peer may never return."""


def _spanning(*ranges: Ranges) -> Ranges:
    bounds = [bound for each in ranges if each for bound in (each[0], each[-1])]
    return (min(bounds), max(bounds)) if bounds else EMPTY


class _Changes:
    """The removals and updates of one owner's members on one page."""

    def __init__(self) -> None:
        self.last_removal: Ranges = EMPTY
        self.last_update: tuple[tuple[int, int], ...] = ()
        self.span: Ranges = EMPTY  # of the changes that no longer are listed
        self._removed: Ranges = EMPTY
        self._unsorted: list[int] = []  # more ranges; merging each by itself would be quadratic
        self._updates: dict[int, int] = {}

    def remove(self, seqs: Ranges) -> None:
        self._unsorted += seqs
        self.last_removal = seqs[-1] - 1, seqs[-1]

    def update(self, seq: int, version: int) -> None:
        self._updates[seq] = version
        self.last_update = ((seq, version),)

    def extend(self, later: _Changes) -> None:
        self._unsorted += later.removed()
        self._updates |= later._updates
        self.span = _spanning(self.span, later.span)
        self.last_removal = later.last_removal or self.last_removal
        self.last_update = later.last_update or self.last_update

    def removed(self) -> Ranges:
        if unsorted := tuple(self._unsorted):
            self._removed = union(self._removed or unsorted[:2], unsorted)
            self._unsorted = []
        return self._removed

    def bounds(self) -> Ranges:
        updated = (min(self._updates), max(self._updates) + 1) if self._updates else EMPTY
        return _spanning(self.span, self.removed(), updated)

    def limit(self, numbers_max: int) -> None:
        if self.span or len(self.removed()) + 2 * len(self._updates) > numbers_max:
            self.span = self.bounds()
            self._removed, self._updates = EMPTY, {}

    def named(self, owner: NodeId, *, summarise: bool) -> Writes:
        if self.span or summarise:
            return Writes(owner, 1, EMPTY, self.last_removal, self.last_update)
        return Writes(owner, 1, EMPTY, self.removed(), (*sorted(self._updates.items()),))

    def exact(self, owner: NodeId, members: MemberSet) -> Writes:
        """Name each change. For a span, name the present state of its members."""
        if not self.span:
            return self.named(owner, summarise=False)
        seen, live = members.live(owner, self.bounds())
        updates = [(seq, version) for seq, version in sorted(live.items()) if version]
        return Writes(owner, 1, EMPTY, difference(seen, from_seqs(live)), (*updates,))


class _Page:
    """The changes between two moments."""

    def __init__(self) -> None:
        self.count = 0
        self.joined: Ranges = EMPTY  # one range, of this node's members
        self.by_owner = defaultdict[NodeId, _Changes](_Changes)
        self.is_summarised = False  # a token has left out some of these changes
        self.sent_to: set[NodeId] = set()  # the peers that were sent the omitted changes again
        self.reliances: dict[tuple[str, str], int] = {}  # see `JoinAcks.subscribed`

    def extend(self, later: _Page) -> None:
        self.count += later.count
        self.joined = _spanning(self.joined, later.joined)
        self.is_summarised |= later.is_summarised
        for owner, changes in later.by_owner.items():
            self.by_owner[owner].extend(changes)

    def limit(self, numbers_max: int) -> None:
        for changes in self.by_owner.values():
            changes.limit(numbers_max)
            self.is_summarised |= bool(changes.span)


@dataclass(eq=False, repr=False)
class Ledger:
    """Records the local changes of one scope, and asks the peers to confirm them."""

    _scope: str
    _members: MemberSet
    _cluster: Cluster
    _shares: Callable[[KnownPeer], bool]  # whether a peer replicates all members of this node
    _record_deferred: Callable[[], None]
    due_at: float = inf  # finite if the next tick would be too late
    confirmed_top: int = 1  # the peers know the joins below this number
    fresh: _Page = field(default_factory=_Page)
    sealed: _Page = field(default_factory=_Page)
    _missed: _Page = field(default_factory=_Page)
    _queries: list[Query] = field(default_factory=list)  # about `sealed`, and about `missed`
    _behind: set[NodeId] = field(default_factory=set)  # the peers that lack `missed`
    _fresh_since: float = -inf
    _sealed_at: float = -inf
    _limit_at_count: int = field(default_factory=lambda: NUMBERS_MAX // 8)

    def __bool__(self) -> bool:
        """Return whether any change is unconfirmed."""
        return bool(self.fresh.count or self._queries or self._behind)

    # ---------------------------------------------------------------- recording

    def joined(self, seqs: Ranges) -> None:
        earlier = self.fresh.joined or seqs
        self.fresh.joined = min(earlier[0], seqs[0]), max(earlier[-1], seqs[-1])
        self._count(count(seqs))

    def removed(self, owner: NodeId, seqs: Ranges) -> None:
        self.fresh.by_owner[owner].remove(seqs)
        self._count(count(seqs))

    def updated(self, seq: int, version: int) -> None:
        self.fresh.by_owner[self._members.me].update(seq, version)
        self._count(1)

    def forget(self, owner: NodeId) -> None:
        """Drop the removals of a purged owner's members. If it returns, they may return too."""
        for page in (self.fresh, self.sealed, self._missed):
            page.by_owner.pop(owner, None)

    def _count(self, changes: int) -> None:
        fresh = self.fresh
        if not fresh.count:
            self._fresh_since = self._cluster.clock.monotonic
        fresh.count += changes
        if fresh.count >= BUSY_CHANGES and not self._queries:
            self.due_at = self._sealed_at + SEAL_BUSY_S * self._slowdown()
        if fresh.count >= self._limit_at_count:
            self._limit_at_count = fresh.count + NUMBERS_MAX // 8
            fresh.limit(NUMBERS_MAX)

    def _slowdown(self) -> float:
        return max(1.0, len(self._cluster.peers) / PEERS_PER_SEAL)

    def _pause_s(self) -> float:
        return PAUSE_PER_PEER_S * max(0, len(self._cluster.peers) - PEERS_PER_SEAL)

    # ---------------------------------------------------------------- confirming

    def advance(self, queries: Queries, now: float) -> None:
        """Retire the sealed page if it is confirmed, and seal the next one if that is due."""
        if self._queries:
            awaited = [peer for query in self._queries for peer in query.lacking() if peer.linked]
            if awaited and now < self._sealed_at + max(SEALED_MAX_S, 2 * self._pause_s()):
                return
            self._retire()
        self._behind = {peer.node for peer in self._peers(self._behind)}
        if not self._behind:
            self._missed = _Page()
        returned = [peer.node for peer in self._peers(self._behind) if peer.linked and peer.up]
        is_old = self.fresh.count and now >= self._fresh_since + SEAL_S * self._slowdown()
        if returned or is_old or now >= self.due_at:
            self._seal(queries, returned, now)

    def _peers(self, node_ids: Iterable[NodeId]) -> list[KnownPeer]:
        peers = map(self._cluster.peers.get, sorted(node_ids))
        return [peer for peer in peers if peer is not None and self._shares(peer)]

    def _seal(self, queries: Queries, returned: list[NodeId], now: float) -> None:
        self._record_deferred()  # or the question would add them to a page that it does not cover
        asked = self._peers(self._cluster.peers if self.fresh.count else self._behind)
        fresh = Token(self._scope, self._exact(self._members.next_seq, [self.fresh]))
        opened = [queries.open(fresh, [peer.node for peer in asked], pause_min_s=self._pause_s())]
        if returned:
            missed = Token(self._scope, self._exact(1, [self._missed]))
            opened.append(queries.open(missed, returned, pause_min_s=self._pause_s()))
        self.sealed, self.fresh, self._queries = self.fresh, _Page(), opened
        self._sealed_at, self.due_at, self._limit_at_count = now, inf, NUMBERS_MAX // 8

    def _retire(self) -> None:
        about_sealed, *about_missed = self._queries
        self._behind.difference_update(*[query.confirmed for query in about_missed])
        if about_sealed.pending and self.sealed.count:
            self._behind.update(about_sealed.pending)
            self._missed.extend(self.sealed)
            self._missed.limit(MISSED_NUMBERS_MAX)
        if any(map(self._cluster.is_expected, about_sealed.pending)):  # that peer may publish
            clients, me = self._members.clients, self._members.me
            for (channel, client), seq in self.sealed.reliances.items():
                if client in clients(me, channel):
                    self.fresh.reliances.setdefault((channel, client), seq)
        else:
            self.confirmed_top = max([part.top for part in about_sealed.token.writes])
        self.close()
        self._count(0)  # `fresh` may be due by now

    def close(self) -> None:
        for query in self._queries:
            query.close()
        self._queries, self.sealed = [], _Page()

    # ---------------------------------------------------------------- reading

    def exact(self, top: int) -> tuple[Writes, ...]:
        """Return each change that a live peer may lack, however many; `top` covers the joins."""
        is_missed = any(map(self._cluster.is_visible, self._behind))
        return self._exact(top, [self.fresh, self.sealed, *([self._missed] if is_missed else [])])

    def _exact(self, top: int, pages: list[_Page]) -> tuple[Writes, ...]:
        members = self._members
        writes = [Writes(members.me, top, EMPTY, EMPTY, ())]
        for page in pages:
            writes += [x.exact(o, members) for o, x in page.by_owner.items() if members.holds(o)]
        return combined(writes)

    def token(self, top: int, also: Iterable[Writes]) -> tuple[Writes, ...] | None:
        """Return what a token names; None if even the summary is too long, for 500 owners."""
        pages, also = (self._missed, self.sealed, self.fresh), [*also]
        for summarise in (False, True):
            writes = combined([*also, *[x for p in pages for x in self._named(p, top, summarise)]])
            if numbers(writes) <= TOKEN_NUMBERS_MAX:
                return writes
        return None

    def _named(self, page: _Page, top: int, summarise: bool) -> list[Writes]:
        me, by_owner = self._members.me, page.by_owner
        page.is_summarised |= summarise
        # The range makes a barrier send the changes. It names only this node's members, since a
        # reader would wait forever for an owner that it never meets.
        span = by_owner[me].bounds() if page.is_summarised and me in by_owner else EMPTY
        named = [changes.named(owner, summarise=summarise) for owner, changes in by_owner.items()]
        return [Writes(me, top, _spanning(page.joined, span), EMPTY, ()), *named]

    def summarised(self, peer: NodeId, *, once: bool) -> dict[NodeId, Ranges]:
        """Return the changes to send a peer again, because tokens do not name them, by owner.

        Pass `once` if the send buffer has overflowed: the changes may overflow it again, forever.
        """
        pages = [self.fresh, self.sealed, *([self._missed] if peer in self._behind else [])]
        found: dict[NodeId, Ranges] = {}
        for page in pages:
            if page.is_summarised and not (once and peer in page.sent_to):
                page.sent_to.add(peer)
                for owner, changes in page.by_owner.items():
                    named = changes.named(owner, summarise=True)
                    left_out = difference(changes.bounds(), named.seqs)
                    found[owner] = union(found.get(owner, EMPTY), left_out)
        return found
