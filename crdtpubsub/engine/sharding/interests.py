"""The interest marks that the peers of a sharded scope have announced.

The rule: this node has all marks of a peer at some version, or treats them as unknown. So a whole
list takes effect only once it is loaded, and an update only if no earlier one is missing:

    at version 7   MARKS(since 7, version 9)    applied
    at version 7   MARKS(since 9, version 11)   ignored; the caller pulls the changes after 7
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import field
from typing import Final

from crdtpubsub.crdt.intervals import top
from crdtpubsub.crdt.marks import ARRAYS, NUMBERS_MAX, MarkTable, read_marks
from crdtpubsub.names import NodeId
from crdtpubsub.support.dataclass import mutable_dataclass
from crdtpubsub.wire.messages import DigestEntry, Marks

SLICE_MARKS: Final = 1000
"""Marks loaded per slice: about a millisecond."""

SLICE_SWEPT: Final = 20_000
"""Table entries swept per slice: about a millisecond."""

WAITING_MAX: Final = 64
"""Updates queued while a whole list loads. Further updates are dropped and pulled later."""


@mutable_dataclass
class _Loading:
    """A whole list of marks that is being loaded under a new peer number."""

    number: int
    version: int
    marks: Sequence[int]
    done: int = 0
    count: int = 0
    waiting: deque[Marks] = field(default_factory=deque)


@mutable_dataclass
class PeerMarks:
    """The state of one peer's marks on this node."""

    number: int = -1  # the peer number in the table; -1 before the first list
    version: int = 0  # 0 before the first list
    count: int = 0
    sum: int = 0
    loading: _Loading | None = None
    # The peer exceeded a limit, so it gets every publication. No marks are stored, but `version`,
    # `count` and `sum` still follow the peer's, so that tokens and digests agree.
    too_many: bool = False


class Interests:
    """The marks of all peers of one scope. `unknown` holds the peers whose marks are unknown."""

    def __init__(
        self, marks_max: int, changed: Callable[[NodeId, int, Iterable[int] | None], None]
    ) -> None:
        """Keep up to `marks_max` marks per peer.

        `changed` is called with a peer, the version of its marks before the change, and the added
        and removed marks; or with version 0 and None if any mark may have changed.
        """
        self.peers: dict[NodeId, PeerMarks] = {}
        self.unknown: dict[NodeId, None] = {}
        self.table = MarkTable()
        self._marks_max = marks_max
        self._changed = changed
        self._owners: dict[int, NodeId] = {}  # by their number in the table
        self._free = list(range(NUMBERS_MAX - 1, -1, -1))
        self._gone: list[int] = []  # numbers whose entries are to be swept
        self._sweeping: frozenset[int] = frozenset()
        self._swept = 0  # the array at which the sweep resumes
        self._loading: dict[NodeId, None] = {}
        self._mutating = False  # set during a change, to detect an interrupt

    def recover(self) -> bool:
        """Reset the table if an exception interrupted a change; return whether it was reset.

        After a reset, each peer gets every publication until its marks arrive again.
        """
        if not self._mutating:
            return False
        peers = [*self.peers]
        self.__init__(self._marks_max, self._changed)  # type: ignore[misc]
        for peer in peers:
            self.meet(peer)
        return True

    def meet(self, peer: NodeId) -> None:
        """Add a sharded peer whose marks are still unknown."""
        if peer not in self.peers:
            self.peers[peer] = PeerMarks()
            self.unknown[peer] = None

    def forget(self, peer: NodeId) -> None:
        """Remove a peer and schedule its marks for sweeping."""
        if peer not in self.peers:
            return
        self._mutating = True
        state = self.peers.pop(peer)
        self.unknown.pop(peer, None)
        self._loading.pop(peer, None)
        self._drop(state.number)
        if state.loading is not None:
            self._drop(state.loading.number)
        self._mutating = False

    def owners(self, mark: int) -> list[NodeId]:
        """Return the peers that have that mark, in no particular order."""
        return [self._owners[n] for n in self.table.owners(mark) if n in self._owners]

    # ---------------------------------------------------------------- receiving

    def take(self, peer: NodeId, marks: Marks) -> bool:
        """Apply a peer's `Marks` record; return False if an earlier update is missing."""
        self._mutating = True
        complete = self._take(peer, marks)
        self._mutating = False
        return complete

    def take_digest(self, entry: DigestEntry) -> None:
        """Adopt a peer's own digest entry if its marks were refused."""
        state, version = self.peers[entry.owner], top(entry.ranges) - 1
        if state.too_many and state.loading is None and version >= state.version:
            state.version, state.count, state.sum = version, entry.count, entry.sum

    def wants_marks(self, peer: NodeId) -> bool:
        """Return whether a pull can help: no list is loading, and the peer's marks would fit."""
        state = self.peers[peer]
        fits = bool(self._free) and state.count <= self._marks_max
        return state.loading is None and (fits or not state.too_many)

    def _take(self, peer: NodeId, marks: Marks) -> bool:
        state = self.peers[peer]
        reload = state.too_many and not marks.since and marks.version == state.version
        if marks.version <= state.version and not reload:
            return True  # stale or duplicate
        if not marks.since:
            self._begin(peer, state, marks)
            return True
        if (loading := state.loading) is not None:
            if len(loading.waiting) < WAITING_MAX:
                loading.waiting.append(marks)
            return True
        if state.too_many:
            state.version = marks.version
            return True
        if marks.since > state.version or not state.version:
            return False
        if 4 * state.count + len(marks.present) > 4 * self._marks_max:
            self._refuse(peer, state, marks.version)
            return True
        present, absent = read_marks(marks.present), read_marks(marks.absent)
        add, discard, number = self.table.add, self.table.discard, state.number
        for mark in present:
            if add(mark, number):
                state.count += 1
                state.sum += mark
        for mark in absent:
            if discard(mark, number):
                state.count -= 1
                state.sum -= mark
        before, state.version = state.version, marks.version
        self._changed(peer, before, (*present, *absent))
        return True

    def _begin(self, peer: NodeId, state: PeerMarks, marks: Marks) -> None:
        """Start loading a whole list under a new number; the list takes effect once complete."""
        if state.loading is not None:
            if marks.version <= state.loading.version:
                return
            self._drop(state.loading.number)
            state.loading = None
            del self._loading[peer]
        if not self._free or len(marks.present) > 4 * self._marks_max:
            self._refuse(peer, state, marks.version)
            return
        state.loading = _Loading(self._free.pop(), marks.version, read_marks(marks.present))
        self._loading[peer] = None
        if len(state.loading.marks) <= SLICE_MARKS:
            self._load(peer)

    def _refuse(self, peer: NodeId, state: PeerMarks, version: int) -> None:
        """Drop the marks of a peer that exceeded a limit, and treat them as unknown."""
        self._drop(state.number)
        self.peers[peer] = PeerMarks(version=version, count=self._marks_max + 1, too_many=True)
        self.unknown[peer] = None
        self._changed(peer, 0, None)

    def _load(self, peer: NodeId) -> None:
        """Load one slice of the peer's list, and activate the list after the last slice."""
        state = self.peers[peer]
        loading = state.loading
        assert loading is not None
        number = loading.number
        part = loading.marks[loading.done : loading.done + SLICE_MARKS]
        # The first mark may repeat the last one of the previous slice.
        loading.count += self.table.add(part[0], number) if part else 0
        loading.count += self.table.add_all(part[1:], number)
        loading.done += len(part)
        if loading.done < len(loading.marks):
            return
        self._drop(state.number)
        del self._loading[peer]
        state.loading, state.too_many = None, False
        state.number, state.version = number, loading.version
        state.count, state.sum = loading.count, sum(loading.marks)
        self._owners[number] = peer
        self.unknown.pop(peer, None)
        self._changed(peer, 0, None)
        for marks in loading.waiting:
            self._take(peer, marks)

    # ---------------------------------------------------------------- work in slices

    @property
    def busy(self) -> bool:
        return bool(self._loading or self._gone or self._sweeping)

    def work(self) -> None:
        """Load one slice of a list, or sweep one slice of the table."""
        self._mutating = True
        if self._loading:
            peer = next(iter(self._loading))
            self._loading[peer] = self._loading.pop(peer)  # round robin
            self._load(peer)
        else:
            self._sweep()
        self._mutating = False

    def _sweep(self) -> None:
        if not self._sweeping:
            self._sweeping, self._gone, self._swept = frozenset(self._gone), [], 0
        self._swept = self.table.sweep(self._sweeping, self._swept, SLICE_SWEPT)
        if self._swept == ARRAYS:
            self._free += sorted(self._sweeping)
            self._sweeping = frozenset()

    def _drop(self, number: int) -> None:
        """Retire a peer number and schedule its entries for sweeping."""
        if number >= 0:
            self._owners.pop(number, None)
            self._gone.append(number)
