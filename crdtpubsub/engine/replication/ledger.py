"""The writes of this node in one scope that some peer has not confirmed yet."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final

from crdtpubsub.crdt.intervals import EMPTY, Ranges, difference, from_seqs, union
from crdtpubsub.crdt.token import TOKEN_NUMBERS_MAX, Writes
from crdtpubsub.names import NodeId

_LOOSE_MAX: Final = 256
_PAGE_NUMBERS_MAX: Final = TOKEN_NUMBERS_MAX // 2 - 2 * _LOOSE_MAX
"""Chosen so that two pages fit into a token, including the writes not counted yet."""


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
    """Writes between two moments."""

    __slots__ = ("full", "removed", "updates", "written")

    def __init__(self) -> None:
        self.written = defaultdict[NodeId, _Seqs](_Seqs)
        self.removed = defaultdict[NodeId, _Seqs](_Seqs)
        self.updates: dict[NodeId, dict[int, int]] = {}
        self.full = False

    def __bool__(self) -> bool:
        return bool(self.written or self.removed or self.updates or self.full)

    def owners(self) -> set[NodeId]:
        return {*self.written, *self.removed, *self.updates}

    def check_size(self) -> None:
        tables = [*self.written.values(), *self.removed.values()]
        size = sum([len(seqs.ranges()) for seqs in tables]) + 2 * sum(
            map(len, self.updates.values())
        )
        if size > _PAGE_NUMBERS_MAX:
            self.full = True
            for table in (self.written, self.removed, self.updates):
                table.clear()


class Ledger:
    """Two pages of writes: the current page, and a sealed page that peers must confirm.

    An equal root hash confirms all earlier writes without an extra request. A page that outgrows a
    token drops its contents and stays `full` until all peers have confirmed it.
    """

    __slots__ = ("_fresh", "_sealed", "_waiting", "_writes")

    def __init__(self) -> None:
        self._fresh = _Page()
        self._sealed = _Page()
        self._waiting: set[NodeId] = set()
        self._writes = 0

    def __bool__(self) -> bool:
        """Return whether any write is unconfirmed."""
        return bool(self._fresh) or bool(self._sealed)

    def owners(self) -> set[NodeId]:
        return self._fresh.owners() | self._sealed.owners()

    @property
    def full(self) -> bool:
        """Whether the unconfirmed writes exceed the size of a token."""
        return self._fresh.full or self._sealed.full

    def wrote(self, owner: NodeId, seqs: Ranges, *, removed: bool, version: int) -> None:
        page = self._fresh
        if page.full:
            return
        if removed:
            page.removed[owner].add(seqs)
        elif version:
            page.updates.setdefault(owner, {})[seqs[0]] = version
        else:
            page.written[owner].add(seqs)
        self._writes += 1
        if self._writes % _LOOSE_MAX == 0 or len(seqs) > 2:
            page.check_size()

    def equal(self, peer: NodeId, held: Collection[NodeId], compared: Sequence[NodeId]) -> None:
        """Record that `peer`, one of the peers in `held`, agrees about the `compared` owners."""
        if not self._sealed:
            if not self._fresh:
                return
            self._sealed, self._fresh = self._fresh, _Page()
            self._waiting = set(held)
        if self._sealed.owners().difference(compared):
            return  # the comparison left out an owner that is down
        self._waiting.intersection_update(held)
        self._waiting.discard(peer)
        if not self._waiting:
            self._sealed = _Page()

    def token(self, me: NodeId, next_seq: int, removals: Sequence[Writes]) -> tuple[Writes, ...]:
        """Return the unconfirmed writes and `removals`; `next_seq` is the `top` of this node."""
        pages = (self._sealed, self._fresh)
        also_removed = {part.owner: part.removed for part in removals}
        writes: list[Writes] = []
        for owner in sorted({me, *self.owners(), *also_removed}):
            written, removed = EMPTY, also_removed.get(owner, EMPTY)
            updates: dict[int, int] = {}
            for page in pages:
                if owner in page.written:
                    written = union(written, page.written[owner].ranges())
                if owner in page.removed:
                    removed = union(removed, page.removed[owner].ranges())
                updates.update(page.updates.get(owner, {}))
            top = next_seq if owner == me else 1
            rising = [(b, v) for b, v in sorted(updates.items()) if difference((b, b + 1), removed)]
            writes.append(Writes(owner, top, written, removed, tuple(rising)))
        return tuple(writes)
