"""The changes of this node in one scope that some peer has not confirmed yet.

A token must name each join, removal and update by this node that a peer may lack. `Node.synced`
waits for the same changes. So the ledger records them. To keep tokens small, it asks the peers in
the background whether they have the changes, and forgets those that all have confirmed.

The changes pass through three *pages*:

    fresh    collects new changes
    sealed   waits until the linked peers have confirmed it, while `fresh` fills again
    missed   has what only an unlinked peer lacks, until that peer is back

For example, with the peers B and C, of which C has no link:

    0.0 s   a client leaves               the removal is on `fresh`
    0.5 s   `fresh` becomes `sealed`      a query asks the peers about it
    0.5 s   B confirms                    the removal moves to `missed`, and C is *behind*
    9.0 s   C returns and confirms        `missed` is emptied, and tokens omit the removal

Sizes are counted in *numbers*: a range takes two, and so does an update. There are two limits:

- A token with too many numbers is *summarised*: of each page and owner, it names only the last
  removal and the last update. A peer gets the changes in order, so if it has these two, it has the
  earlier ones. That fails if its link loses records, so the peer is then sent the omitted changes
  again: see `Ledger.take_omitted`.
- A page with too many numbers for one owner keeps only their *span*, one range around those
  changes, and their summary. Queries, which need each change, then read the span in the member set.

For example, after the removals of 4, 9 and 6, the summary is 6, and the span is 4 to 9.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import EMPTY, Ranges, count, difference, from_seqs, union
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._crdt.token import TOKEN_NUMBERS_MAX, Token, Writes, combined, numbers
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.engine.replication.queries import Queries, Query
from crdtpubsub._protocol.engine.replication.reliances import Reliances
from crdtpubsub.names import NodeId

SEAL_S: Final = 0.5
SEAL_BUSY_S: Final = 0.05
BUSY_CHANGES: Final = 128
"""A page is sealed after `SEAL_S`, or after `SEAL_BUSY_S` if it has `BUSY_CHANGES` changes."""

PEERS_PER_SEAL: Final = 4
"""With more peers, both times grow in proportion, which bounds the answers a second."""

PAUSE_PER_PEER_S: Final = 1.0
"""Each peer beyond `PEERS_PER_SEAL` adds this to the pause before a query is repeated. A slow peer
then gets about one repeat a second from all nodes together. No caller waits for these queries."""

SEALED_MAX_S: Final = 10.0
"""A sealed page waits for a linked peer this long, or for two of those pauses if that is longer.
Then the peer counts as behind, like an unlinked one."""

NUMBERS_MAX: Final = 8192
MISSED_NUMBERS_MAX: Final = 512
"""Beyond this many numbers, a page keeps only the span of one owner's changes. The limit of
`missed` is lower, to keep tokens small: an unlinked peer may never reconnect."""

COOKIE_BYTES_MAX: Final = 3800
"""A token with a longer text is summarised. Headers and cookies have room for 4,096 bytes."""

LIMIT_CHECK_CHANGES: Final = NUMBERS_MAX // 8
"""The size of `fresh` is checked once in this many changes, because that sorts its removals."""


def _spanning(*ranges: Ranges) -> Ranges:
    """Return the one range from the lowest to the highest number in `ranges`."""
    bounds: list[int] = []
    for each in ranges:
        if each:
            bounds += (each[0], each[-1])
    return (min(bounds), max(bounds)) if bounds else EMPTY


class _Changes:
    """The removals and updates of one owner's members on one page."""

    def __init__(self) -> None:
        # A summary names only these two.
        self.last_removal: Ranges = EMPTY
        self.last_update: tuple[tuple[int, int], ...] = ()  # at most one `(seq, version)`
        self.span: Ranges = EMPTY  # one range around the changes that `limit` has dropped
        self._removed: Ranges = EMPTY
        self._unsorted: list[int] = []  # more removed ranges; merging each would be quadratic
        self._updates: dict[int, int] = {}  # seq -> version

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
        """Return all listed removals as sorted ranges."""
        if self._unsorted:
            unsorted = tuple(self._unsorted)
            # `union` sorts the ranges, unless one argument is empty: then it returns the other
            # unchanged. So pass the first unsorted range in place of an empty `_removed`.
            self._removed = union(self._removed or unsorted[:2], unsorted)
            self._unsorted = []
        return self._removed

    def bounds(self) -> Ranges:
        """Return one range around all changes."""
        updated = (min(self._updates), max(self._updates) + 1) if self._updates else EMPTY
        return _spanning(self.span, self.removed(), updated)

    def limit(self, numbers_max: int) -> None:
        """Keep only the `span` of the changes, once they have taken more than `numbers_max`."""
        if self.span or len(self.removed()) + 2 * len(self._updates) > numbers_max:
            self.span = self.bounds()
            self._removed = EMPTY
            self._updates = {}

    def named(self, owner: NodeId, *, summarise: bool) -> Writes:
        """Return what a token names of these changes: all, or the summary."""
        if self.span or summarise:
            removed = self.last_removal
            updates = self.last_update
        else:
            removed = self.removed()
            updates = (*sorted(self._updates.items()),)
        return Writes(owner, top=1, written=EMPTY, removed=removed, updates=updates)

    def exact(self, owner: NodeId, members: MemberSet) -> Writes:
        """Name each change. If only their span was kept, read them from the member set."""
        if not self.span:
            return self.named(owner, summarise=False)
        seen, live = members.live(owner, self.bounds())  # `live` is seq -> version
        updates = [(seq, version) for seq, version in sorted(live.items()) if version]
        removed = difference(seen, from_seqs(live))
        return Writes(owner, top=1, written=EMPTY, removed=removed, updates=(*updates,))


class _Page:
    """The changes between two moments."""

    def __init__(self) -> None:
        self.count = 0  # of joins, removals and updates
        self.joined: Ranges = EMPTY  # one range, of this node's members
        self.by_owner = defaultdict[NodeId, _Changes](_Changes)
        self.channels: set[str] = set()  # those with removals or updates; `missed` has none
        self.left: set[tuple[str, str]] = set()  # (channel, client); `missed` has none
        self.is_summarised = False  # a token has left out some of these changes
        self.omitted_resent_to: set[NodeId] = set()

    def extend(self, later: _Page) -> None:
        self.count += later.count
        self.joined = _spanning(self.joined, later.joined)
        if later.is_summarised:
            self.is_summarised = True
        for owner, changes in later.by_owner.items():
            self.by_owner[owner].extend(changes)

    def limit(self, numbers_max: int) -> None:
        for changes in self.by_owner.values():
            changes.limit(numbers_max)
            if changes.span:
                self.is_summarised = True


class Ledger:
    """Records the local changes of one scope, and asks the peers to confirm them."""

    def __init__(
        self,
        scope: str,
        members: MemberSet,
        cluster: Cluster,
        reliances: Reliances,
        shares: Callable[[KnownPeer], bool],
        record_deferred: Callable[[], None],
    ) -> None:
        self._scope = scope
        self._members = members
        self._cluster = cluster
        self._reliances = reliances
        self._shares = shares  # whether a peer replicates all members of this node
        self._record_deferred = record_deferred

        self.fresh = _Page()
        self.sealed = _Page()
        self._missed = _Page()
        self._behind: set[NodeId] = set()  # the peers that lack `missed`
        # The open queries: none, or the one about `sealed` and perhaps a second about `missed`.
        self._queries: list[Query] = []

        self.due_at = inf  # when to seal `fresh`; set only if it has `BUSY_CHANGES`
        self._first_fresh_change_at = -inf
        self._sealed_at = -inf
        self._check_size_at_count = LIMIT_CHECK_CHANGES

    def __bool__(self) -> bool:
        """Return whether any change is unconfirmed."""
        return bool(self.fresh.count or self._queries or self._behind)

    # ---------------------------------------------------------------- recording

    def joined(self, seqs: Ranges) -> None:
        """Record consecutive joins."""
        earlier = self.fresh.joined or seqs
        self.fresh.joined = min(earlier[0], seqs[0]), max(earlier[-1], seqs[-1])
        self._count(seqs[-1] - seqs[0])

    def removed(self, owner: NodeId, seqs: Ranges) -> None:
        self.fresh.by_owner[owner].remove(seqs)
        self._count(count(seqs))

    def updated(self, seq: int, version: int) -> None:
        self.fresh.by_owner[self._members.me].update(seq, version)
        self._count(1)

    def on_channels_changed(self, channels: set[str], *, left: Iterable[tuple[str, str]]) -> None:
        self.fresh.channels |= channels
        self.fresh.left.update(left)

    def has_rejoin(self, delta: Delta) -> bool:
        """Return whether a linked peer may still list an earlier membership of these members."""
        for page in (self.fresh, self.sealed):
            for channel, clients in delta.entries.items():
                if channel in page.channels and any((channel, x) in page.left for x in clients):
                    return True
        return False

    def has_unconfirmed_change(self, channel: str) -> bool:
        return channel in self.fresh.channels or channel in self.sealed.channels

    def forget(self, owner: NodeId) -> None:
        """Drop the removals of a purged owner's members. They may reappear if it reconnects."""
        for page in (self.fresh, self.sealed, self._missed):
            page.by_owner.pop(owner, None)

    def _count(self, changes: int) -> None:
        """Count changes on `fresh`; schedule its sealing if it is busy, and limit its size."""
        fresh = self.fresh
        if not fresh.count:
            self._first_fresh_change_at = self._cluster.clock.monotonic
        fresh.count += changes
        if fresh.count >= BUSY_CHANGES and not self._queries:
            self.due_at = self._sealed_at + SEAL_BUSY_S * self._slowdown()
        if fresh.count >= self._check_size_at_count:
            self._check_size_at_count = fresh.count + LIMIT_CHECK_CHANGES
            fresh.limit(NUMBERS_MAX)

    def _slowdown(self) -> float:
        """Return the factor for `SEAL_S` and `SEAL_BUSY_S`: see `PEERS_PER_SEAL`."""
        return max(1.0, len(self._cluster.peers) / PEERS_PER_SEAL)

    def _pause_s(self) -> float:
        return PAUSE_PER_PEER_S * max(0, len(self._cluster.peers) - PEERS_PER_SEAL)

    # ---------------------------------------------------------------- confirming

    def advance(self, queries: Queries, now: float) -> None:
        """Retire the sealed page if it is confirmed, and seal the next one if that is due."""
        if self._queries:
            # The linked peers that have not confirmed yet.
            awaited = [
                peer for query in self._queries for peer in query.update_lacking() if peer.linked
            ]
            if awaited and now < self._sealed_at + max(SEALED_MAX_S, 2 * self._pause_s()):
                return
            self._retire()
        # A peer that was purged, or has closed the scope, needs `missed` no more.
        self._behind = {peer.node for peer in self._sharing_peers(self._behind)}
        if not self._behind:
            self._missed = _Page()
        behind = self._sharing_peers(self._behind)
        reconnected = [peer.node for peer in behind if peer.linked and peer.up]
        is_old = (
            self.fresh.count > 0 and now >= self._first_fresh_change_at + SEAL_S * self._slowdown()
        )
        if reconnected or is_old or now >= self.due_at:
            self._seal(queries, reconnected, now)

    def _sharing_peers(self, node_ids: Iterable[NodeId]) -> list[KnownPeer]:
        peers = map(self._cluster.peers.get, sorted(node_ids))
        return [peer for peer in peers if peer is not None and self._shares(peer)]

    def _seal(self, queries: Queries, reconnected: list[NodeId], now: float) -> None:
        """Ask the peers about `fresh`, and those `reconnected` about `missed`; begin a page."""
        # Record the latest joins and leaves now. Opening a query would record them too, on a page
        # whose token is built already, and then no peer would be asked about them.
        self._record_deferred()
        # `fresh` may be empty if a peer has reconnected. Then only the peers that are behind are
        # asked, because the others have nothing new to confirm.
        asked = self._sharing_peers(self._cluster.peers if self.fresh.count else self._behind)
        fresh = Token(self._scope, self._exact(self._members.next_seq, [self.fresh]))
        opened = [queries.open(fresh, [peer.node for peer in asked], pause_min_s=self._pause_s())]
        if reconnected:
            missed = Token(self._scope, self._exact(top=1, pages=[self._missed]))
            opened.append(queries.open(missed, reconnected, pause_min_s=self._pause_s()))
        # Create the new page first. With no call between the stores, no interrupt can part them.
        empty = _Page()
        self.sealed = self.fresh
        self.fresh = empty
        self._queries = opened
        self._sealed_at = now
        self.due_at = inf
        self._check_size_at_count = LIMIT_CHECK_CHANGES
        self._reliances.on_peers_asked()

    def _retire(self) -> None:
        """Drop the sealed page. If a peer has not confirmed it, its changes move to `missed`."""
        about_sealed, *about_missed = self._queries
        for query in about_missed:
            self._behind.difference_update(query.confirmed)
        if about_sealed.pending and self.sealed.count:
            self._behind.update(about_sealed.pending)
            self._missed.extend(self.sealed)
            self._missed.limit(MISSED_NUMBERS_MAX)
        if any(map(self._cluster.is_expected, about_sealed.pending)):
            self._reliances.on_unconfirmed()  # by a peer that may still publish
        else:  # only this node's part has a `top` above 1, so `max` finds that
            self._reliances.on_confirmed(max([part.top for part in about_sealed.token.writes]))
        self.close()
        self._count(0)  # this sets `due_at` if `fresh` has become busy meanwhile

    def close(self) -> None:
        """Stop asking about the sealed page, and drop it."""
        for query in self._queries:
            query.close()
        self.sealed = _Page()
        self._queries = []

    # ---------------------------------------------------------------- reading

    def exact(self, top: int) -> tuple[Writes, ...]:
        """Return each change that a visible peer may lack, without summaries, for a query.

        The joins are named only by `top`, which must lie above all of them.
        """
        pages = [self.fresh, self.sealed]
        if any(map(self._cluster.is_visible, self._behind)):
            pages.append(self._missed)
        return self._exact(top, pages)

    def _exact(self, top: int, pages: list[_Page]) -> tuple[Writes, ...]:
        members = self._members
        writes = [Writes(members.me, top, written=EMPTY, removed=EMPTY, updates=())]
        for page in pages:
            for owner, changes in page.by_owner.items():
                if members.holds(owner):
                    writes.append(changes.exact(owner, members))
        return combined(writes)

    def token(self, top: int, also: Iterable[Writes]) -> tuple[Writes, ...] | None:
        """Return what a token names: the changes of all pages, and the caller's parts in `also`.

        Return None if even the summary is too long, which takes changes of about 500 owners.
        """
        extra_parts = list(also)
        for summarise in (False, True):
            parts = extra_parts.copy()
            for page in (self._missed, self.sealed, self.fresh):
                parts += self._name_page(page, top, summarise=summarise)
            writes = combined(parts)
            if numbers(writes) <= TOKEN_NUMBERS_MAX and (summarise or self._fits_cookie(writes)):
                return writes
        return None

    def _fits_cookie(self, writes: tuple[Writes, ...]) -> bool:
        return len(str(Token(self._scope, writes)).encode()) <= COOKIE_BYTES_MAX

    def _name_page(self, page: _Page, top: int, *, summarise: bool) -> list[Writes]:
        """Return a token's parts for one page, and record on the page if they are a summary."""
        me = self._members.me
        if summarise:
            page.is_summarised = True
        # A node that publishes with a token first sends its peers the state of the token's ranges.
        # Widen `written` over the changes that a summary omits, so that those are sent too.
        # Do that only for this node's members. A part with only removals counts as seen where its
        # owner is unknown. With `written`, a peer would wait for an owner that it may never meet.
        omitted = EMPTY
        if page.is_summarised and me in page.by_owner:
            omitted = page.by_owner[me].bounds()
        written = _spanning(page.joined, omitted)
        parts = [Writes(me, top, written, removed=EMPTY, updates=())]
        for owner, changes in page.by_owner.items():
            parts.append(changes.named(owner, summarise=summarise))
        return parts

    def take_omitted(self, peer: NodeId, *, once: bool) -> dict[NodeId, Ranges]:
        """Return, by owner, the changes that summaries omit, and record that the peer gets them.

        The caller sends them first after a link has lost records. With `once`, skip the pages that
        the peer has got before. Pass `once` if the loss was an overflow of the send buffer: these
        changes may overflow it again, and would then be resent for ever.
        """
        pages = [self.fresh, self.sealed]
        if peer in self._behind:
            pages.append(self._missed)
        found: dict[NodeId, Ranges] = {}
        for page in pages:
            if not page.is_summarised or (once and peer in page.omitted_resent_to):
                continue
            page.omitted_resent_to.add(peer)
            for owner, changes in page.by_owner.items():
                named = changes.named(owner, summarise=True)
                omitted = difference(changes.bounds(), named.seqs)
                found[owner] = union(found.get(owner, EMPTY), omitted)
        return found
