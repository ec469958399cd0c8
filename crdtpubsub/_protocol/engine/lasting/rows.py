"""A row for each creator that a node lists, and the order in which deletions are forgotten.

Each deletion has a *number*, higher than all that its node knew: a Lamport clock. A row has the
highest number among the deletions of its creator's channels.

The rule: a creator without channels is forgotten once `REMEMBERED_MAX` others have a later
deletion. Numbers only rise, and creators with channels take part in the order too. So a creator
that has dropped out returns only by a new deletion, and the order of arrival does not matter.

The rows are divided into *buckets* by creator. A change updates one bucket's checksum, and a repair
transfers only the buckets that differ. So neither visits all rows.
"""

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from heapq import nlargest
from typing import Final

from crdtpubsub._protocol.engine.replication.antientropy import root_hash
from crdtpubsub._protocol.wire.limits import CREATOR_BUCKETS, SEQ_MAX, U64_MAX
from crdtpubsub._protocol.wire.messages import NO_LASTING, CreatorRow
from crdtpubsub.names import NodeId

REMEMBERED_MAX: Final = 10_000
"""The creators whose deletions are remembered. All nodes need the same value to agree."""

NO_DELETION: Final = 0
OLDEST_DELETION: Final = 1
"""Stands in for the number of a deletion that has arrived without one."""


def remembered(last_deletions: Mapping[NodeId, int]) -> set[NodeId]:
    """Return the creators whose deletions `CreatorRows` would remember."""
    order = [(number, creator) for creator, number in last_deletions.items() if number]
    return {creator for _, creator in nlargest(REMEMBERED_MAX, order)}


def _bucket_of(creator: NodeId) -> int:
    return int(creator[-4:], 16) % CREATOR_BUCKETS


def _checksum(row: CreatorRow) -> int:
    entry = row.entry
    return root_hash(f"{entry.owner} {entry.ranges} {entry.count} {entry.sum} {row.last_deletion}")


class CreatorRows:
    def __init__(self) -> None:
        self.highest_deletion = NO_DELETION
        self.with_channels: dict[NodeId, None] = {}
        self._rows: dict[NodeId, CreatorRow] = {}
        self._buckets: defaultdict[int, dict[NodeId, int]] = defaultdict(dict)  # the checksums
        self._sums = [0] * CREATOR_BUCKETS
        self._order: list[tuple[int, NodeId]] = []  # by last deletion, oldest first

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, creator: NodeId) -> bool:
        return creator in self._rows

    def __iter__(self) -> Iterator[CreatorRow]:
        return iter(self._rows.values())

    def get(self, creator: NodeId) -> CreatorRow | None:
        return self._rows.get(creator)

    def last_deletion(self, creator: NodeId) -> int:
        row = self._rows.get(creator)
        return NO_DELETION if row is None else row.last_deletion

    def latest(self, count: int) -> list[NodeId]:
        """Return the creators with the latest deletions."""
        return [creator for _, creator in self._order[-count:]]

    # ---------------------------------------------------------------- comparing

    def root(self) -> int:
        return (sum(self._sums) & U64_MAX or 1) if self._rows else NO_LASTING

    def sums(self) -> tuple[int, ...]:
        return tuple(self._sums)

    def differing_from(self, sums: Sequence[int]) -> tuple[CreatorRow, ...]:
        """Return the rows of the buckets for which a peer has another checksum."""
        buckets = [x for at, x in sorted(self._buckets.items()) if sums[at] != self._sums[at]]
        return tuple([self._rows[creator] for bucket in buckets for creator in bucket])

    # ---------------------------------------------------------------- changing

    def next_deletion(self) -> int:
        self.on_deletion(min(self.highest_deletion + 1, SEQ_MAX))
        return self.highest_deletion

    def on_deletion(self, number: int) -> None:
        self.highest_deletion = max(self.highest_deletion, number)

    def put(self, row: CreatorRow) -> bool:
        """Replace a creator's row, but keep a later deletion. Return whether that is a change."""
        creator = row.entry.owner
        old = self._rows.get(creator)
        least = NO_DELETION if row.entry.count else OLDEST_DELETION
        number = max(row.last_deletion, self.last_deletion(creator), least)
        if number != row.last_deletion:
            row = CreatorRow(row.entry, number)
        if row == old:
            return False
        self.on_deletion(number)
        if old is not None:
            self._unindex(old)
        self._insert(row)
        if len(self._order) > REMEMBERED_MAX:
            self._forget_oldest()
        return self._rows.get(creator) != old

    def _forget_oldest(self) -> None:
        _, creator = self._order[0]
        row = self._rows[creator]
        self._unindex(row)
        if row.entry.count:
            self._insert(CreatorRow(row.entry, NO_DELETION))
        else:
            del self._rows[creator]

    def _insert(self, row: CreatorRow) -> None:
        creator = row.entry.owner
        self._rows[creator] = row
        at = _bucket_of(creator)
        checksum = self._buckets[at][creator] = _checksum(row)
        self._sums[at] ^= checksum
        if row.last_deletion:
            insort(self._order, (row.last_deletion, creator))
        if row.entry.count:
            self.with_channels[creator] = None

    def _unindex(self, row: CreatorRow) -> None:
        creator = row.entry.owner
        at = _bucket_of(creator)
        self._sums[at] ^= self._buckets[at].pop(creator)
        if row.last_deletion:
            del self._order[bisect_left(self._order, (row.last_deletion, creator))]
        self.with_channels.pop(creator, None)

    def rebuilt(self) -> CreatorRows:
        """Return a copy with new indexes, after an interrupt."""
        rows = CreatorRows()
        rows.on_deletion(self.highest_deletion)
        for row in self:
            rows.put(row)
        return rows
