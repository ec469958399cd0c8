"""The writes of this node in one scope that some peer has not confirmed yet."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Sequence
from typing import Final

from crdtpubsub.crdt.intervals import EMPTY, Ranges, difference, from_seqs, union
from crdtpubsub.crdt.token import TOKEN_NUMBERS_MAX, Writes, numbers
from crdtpubsub.names import NodeId

_LOOSE_MAX: Final = 256
_PAGE_NUMBERS_MAX: Final = TOKEN_NUMBERS_MAX // 2 - 2 * _LOOSE_MAX
"""Chosen so that two pages fit into a token, including the writes not counted yet."""

_Write = tuple[int, bool, int]
"""A sequence number, whether it was removed, and its version."""


class _Seqs:
    """Sequence numbers, merged into ranges in batches because single merges are quadratic."""

    __slots__ = ("_loose", "_ranges")

    def __init__(self) -> None:
        self._ranges: Ranges = EMPTY
        self._loose: list[int] = []

    def add(self, ranges: Ranges) -> None:
        if len(ranges) == 2 and ranges[1] == ranges[0] + 1 and self._ranges[1:] != ranges[:1]:
            self._loose.append(ranges[0])
            if len(self._loose) >= _LOOSE_MAX:
                self.ranges()
        else:
            self._ranges = union(self._ranges, ranges)

    def ranges(self) -> Ranges:
        if self._loose:
            self._ranges = union(self._ranges, from_seqs(self._loose))
            self._loose.clear()
        return self._ranges


class _Page:
    """The writes to the members of one owner between two moments.

    A page that outgrows a token is *summarised*: it keeps only the range that its writes span, and
    the last write. A node that has seen the last write was reachable after the others.
    """

    __slots__ = ("last", "removed", "span", "updates", "written")

    def __init__(self) -> None:
        self.written = _Seqs()
        self.removed = _Seqs()
        self.updates: dict[int, int] = {}
        self.last: _Write | None = None  # None while the page is empty
        self.span: Ranges = EMPTY  # empty unless the page is summarised

    def add(self, seqs: Ranges, removed: bool, version: int) -> None:
        self.last = seqs[-1] - 1, removed, version
        if span := self.span:
            self.span = min(span[0], seqs[0]), max(span[1], seqs[-1])
        elif removed:
            self.removed.add(seqs)
        elif version:
            self.updates[seqs[0]] = version
        else:
            self.written.add(seqs)

    def extend(self, later: _Page) -> None:
        """Add the writes of a later page. This is idempotent."""
        self.last = later.last
        self.written.add(later.written.ranges())
        self.removed.add(later.removed.ranges())
        self.updates.update(later.updates)
        if self.span or later.span:
            self.summarise(later.span)
        self.check_size()

    def check_size(self) -> None:
        size = len(self.written.ranges()) + len(self.removed.ranges()) + 2 * len(self.updates)
        if size > _PAGE_NUMBERS_MAX:
            self.summarise()

    def summarise(self, also: Ranges = EMPTY) -> None:
        bounds = [*self.span, *also, *self.written.ranges(), *self.removed.ranges()]
        if self.updates:
            bounds += min(self.updates), max(self.updates) + 1
        if bounds:
            self.span = min(bounds), max(bounds)
            self.written, self.removed, self.updates = _Seqs(), _Seqs(), {}

    def named(self) -> _Page:
        """Return the writes that a token can name one by one."""
        if not self.span or self.last is None:
            return self
        page, (seq, removed, version) = _Page(), self.last
        page.add((seq, seq + 1), removed, version)
        return page


class _Account:
    """The unconfirmed writes to the members of one owner, and the peers that lack them."""

    __slots__ = ("behind", "current", "fresh", "missed", "sealed", "waiting")

    def __init__(self) -> None:
        self.fresh = _Page()
        self.current: set[NodeId] = set()  # have confirmed since the last write
        self.sealed = _Page()
        self.waiting: set[NodeId] = set()  # have not confirmed `sealed`
        self.missed = _Page()
        self.behind: set[NodeId] = set()  # have not confirmed `missed`

    def advance(self, peers: set[NodeId], live: set[NodeId]) -> None:
        """Retire the pages that no peer in `live` has yet to confirm."""
        self.waiting &= peers
        self.behind &= peers
        if not self.behind:
            self.missed = _Page()
        self._retire(live)
        if self.fresh.last and not self.sealed.last:
            self.waiting = peers - self.current
            self.sealed, self.fresh = self.fresh, _Page()
            self._retire(live)

    def _retire(self, live: set[NodeId]) -> None:
        if self.sealed.last and self.waiting.isdisjoint(live):
            if self.waiting:
                self.behind |= self.waiting
                self.missed.extend(self.sealed)
            self.sealed = _Page()


class Ledger:
    """Three pages of writes for each owner.

        fresh    collects new writes
        sealed   waits for the live peers to confirm it
        missed   the live peers have confirmed it, but a hidden peer has not

    An equal root hash confirms all earlier writes without an extra request. A hidden peer may never
    return, so `missed` must not prevent tokens: if it is summarised, they name its range.
    """

    __slots__ = ("_accounts", "_writes")

    def __init__(self) -> None:
        self._accounts = defaultdict[NodeId, _Account](_Account)
        self._writes = 0

    def __bool__(self) -> bool:
        """Return whether any write is unconfirmed."""
        return bool(self._accounts)

    def owners(self) -> set[NodeId]:
        return set(self._accounts)

    @property
    def full(self) -> bool:
        """Whether the writes that live peers have not confirmed exceed the size of a token."""
        return any(account.fresh.span or account.sealed.span for account in self._accounts.values())

    def wrote(self, owner: NodeId, seqs: Ranges, *, removed: bool, version: int) -> None:
        account = self._accounts[owner]
        if account.current:
            account.current = set()
        account.fresh.add(seqs, removed, version)
        self._writes += 1
        if len(seqs) > 2 and not account.fresh.span:
            account.fresh.check_size()
        elif self._writes >= _LOOSE_MAX:
            self._writes = 0
            for other in self._accounts.values():
                other.fresh.check_size()

    def confirm(self, peer: NodeId, owners: Container[NodeId]) -> None:
        """Record that `peer` has all writes so far to the members of these owners."""
        for owner, account in self._accounts.items():
            if owner in owners:
                account.current.add(peer)
                account.waiting.discard(peer)
                account.behind.discard(peer)

    def advance(self, peers: set[NodeId], hidden: set[NodeId]) -> None:
        """Drop the writes that all `peers` have, and set aside those that only `hidden` ones lack.

        The root hash omits a hidden owner, so no peer can confirm writes to its members.
        """
        live = peers - hidden
        for owner, account in [*self._accounts.items()]:
            account.advance(peers, set() if owner in hidden else live)
            if not (account.fresh.last or account.sealed.last or account.missed.last):
                del self._accounts[owner]

    def summarised(self, peer: NodeId) -> dict[NodeId, Ranges]:
        """Return, by owner, the writes that `peer` has missed and that tokens do not name."""
        found = {}
        for owner, account in self._accounts.items():
            if peer in account.behind and account.missed.span and account.missed.last:
                seq = account.missed.last[0]
                found[owner] = difference(account.missed.span, (seq, seq + 1))
        return found

    def token(self, me: NodeId, next_seq: int, removals: Sequence[Writes]) -> tuple[Writes, ...]:
        """Return the unconfirmed writes and `removals`; `next_seq` is the `top` of this node."""
        writes = self._list(me, next_seq, removals)
        if numbers(writes) <= TOKEN_NUMBERS_MAX:
            return writes
        for account in self._accounts.values():
            account.missed.summarise()
        return self._list(me, next_seq, removals)

    def _list(self, me: NodeId, next_seq: int, removals: Sequence[Writes]) -> tuple[Writes, ...]:
        also_removed = {part.owner: part.removed for part in removals}
        writes: list[Writes] = []
        for owner in sorted({me, *self._accounts, *also_removed}):
            written, removed = EMPTY, also_removed.get(owner, EMPTY)
            updates: dict[int, int] = {}
            if (account := self._accounts.get(owner)) is not None:
                if owner == me:  # a reader would wait for ever for an owner that it never meets
                    written = account.missed.span
                for page in (account.missed.named(), account.sealed, account.fresh):
                    written = union(written, page.written.ranges())
                    removed = union(removed, page.removed.ranges())
                    updates.update(page.updates)
            top = next_seq if owner == me else 1
            rising = [(b, v) for b, v in sorted(updates.items()) if difference((b, b + 1), removed)]
            writes.append(Writes(owner, top, written, removed, tuple(rising)))
        return tuple(writes)
