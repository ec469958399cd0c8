"""`SeqIndex`: one owner's map of seq -> (channel, client), with checksums over ranges.

The live seqs of a young node are nearly dense, and those of an old node are sparse. Pages of 256
seqs serve both: a dense page is one flat list (16 bytes per seq), a sparse page is a small dict,
and an empty page is deleted. Each page keeps its own checksum, so the checksum of a long range
costs one addition per page.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, compress, count, repeat
from typing import Any, Final

from crdtpubsub.crdt.intervals import Ranges, pairs

PAGE_SEQS: Final = 256
_SHIFT: Final = 8
_LOW: Final = PAGE_SEQS - 1
_DENSE: Final = 24  # a dict of this many tuples is about as large as the list
_SPARSE: Final = 12  # hysteresis: a page near the limit does not convert back and forth
_MASK: Final = (1 << 64) - 1

Key = tuple[str, str]
"""`(channel, client id)`."""

Versions = Mapping[int, tuple[int, str, bytes]]
"""Seq -> extra. The first item of an extra is the version."""

_ZERO: Final = (0, "", b"")


def mix(seq: int, version: int) -> int:
    """Return the 64-bit hash of a seq and its version. A checksum is a sum of these hashes.

    The finaliser of SplitMix64 (Steele, Lea, Flood, OOPSLA 2014). It must not be linear:
    with a linear mix {1, 4} and {2, 3} would have the same sum.
    """
    z = (seq * 0x9E3779B97F4A7C15 + version * 0xD1B54A32D192ED03) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)


_LANE_BITS: Final = 128
_ONES: Final = sum([1 << _LANE_BITS * n for n in range(PAGE_SEQS)])
_RAMP: Final = sum([n << _LANE_BITS * n for n in range(PAGE_SEQS)])


def mix_run(first: int, seqs: int) -> int:
    """Return the sum of `mix(seq, 0)` for `seqs` consecutive seqs from `first`, at most a page.

    All hashes are computed at once in one big int, each in the lower half of a 128-bit lane. Bits
    that a product or a shift moves into an upper half are masked. Four times as fast as a loop.
    """
    whole = (1 << _LANE_BITS * seqs) - 1
    ones = _ONES & whole
    low = ones * _MASK
    z = (ones * first + (_RAMP & whole)) * 0x9E3779B97F4A7C15 & low
    z = ((z ^ (z >> 30)) & low) * 0xBF58476D1CE4E5B9 & low
    z = ((z ^ (z >> 27)) & low) * 0x94D049BB133111EB & low
    return ((z ^ (z >> 31)) & low) % ((1 << _LANE_BITS) - 1)  # the modulo adds up the lanes


class _SeqPage:
    """The keys of up to 256 seqs: a flat list `[channel, client, ...]` if dense, else a dict.

    A full page is a tuple, because the garbage collector stops tracking tuples of strings and a
    node may have thousands of pages. Seqs are not reused, so a page becomes full at most once.
    """

    __slots__ = ("count", "dense", "sparse", "sum")

    def __init__(self) -> None:
        self.count = 0
        self.sum = 0
        self.sparse: dict[int, Key] | None = {}
        self.dense: list[str | None] | tuple[str | None, ...] | None = None

    def get(self, low: int) -> Key | None:
        if self.dense is not None:
            channel = self.dense[2 * low]
            return None if channel is None else (channel, self.dense[2 * low + 1] or "")
        assert self.sparse is not None
        return self.sparse.get(low)

    def put(self, low: int, key: Key) -> None:
        self.count += 1
        if self.sparse is None:
            dense = self._make_dense()
            dense[2 * low], dense[2 * low + 1] = key
            if self.count == PAGE_SEQS:
                self.dense = tuple(dense)
            return
        self.sparse[low] = key
        if self.count > _DENSE:
            self._make_dense()

    def remove(self, low: int) -> None:
        self.count -= 1
        if self.sparse is not None:
            del self.sparse[low]
            return
        dense = self._make_dense()
        dense[2 * low] = dense[2 * low + 1] = None
        if self.count < _SPARSE:
            sparse: dict[int, Key] = {}
            for at in range(PAGE_SEQS):
                if (channel := dense[2 * at]) is not None:
                    sparse[at] = (channel, dense[2 * at + 1] or "")
            self.sparse, self.dense = sparse, None

    def put_run(self, lo: int, run: list[str | None]) -> int:
        """Store the flat keys `run` in the free slots from `lo`; return how many are live."""
        seqs = len(run) // 2 - run[0::2].count(None)
        if self.sparse is not None and self.count + seqs <= _DENSE:
            for at, (channel, client) in enumerate(zip(run[0::2], run[1::2], strict=True), lo):
                if channel is not None:
                    self.sparse[at] = (channel, client or "")
        else:
            dense = self._make_dense()
            dense[2 * lo : 2 * lo + len(run)] = run
            if self.count + seqs == PAGE_SEQS:
                self.dense = tuple(dense)
        self.count += seqs
        return seqs

    def rows(self, lo: int, hi: int) -> tuple[Sequence[int], Sequence[str | None], Sequence[str]]:
        """Return the slots in `[lo, hi)` in order, their channels (None if empty) and clients."""
        if self.dense is not None:
            dense: Sequence[Any] = self.dense
            return range(lo, hi), dense[2 * lo : 2 * hi : 2], dense[2 * lo + 1 : 2 * hi : 2]
        assert self.sparse is not None
        slots = sorted([low for low in self.sparse if lo <= low < hi])
        keys = [self.sparse[low] for low in slots]
        return slots, [key[0] for key in keys], [key[1] for key in keys]

    def _make_dense(self) -> list[str | None]:
        if self.dense is None:
            assert self.sparse is not None
            dense: list[str | None] = [None] * (2 * PAGE_SEQS)
            for at, (channel, client) in self.sparse.items():
                dense[2 * at], dense[2 * at + 1] = channel, client
            self.sparse, self.dense = None, dense
        elif isinstance(self.dense, tuple):
            self.dense = list(self.dense)
        return self.dense

    def seqs(self, base: int, lo: int, hi: int) -> list[int]:
        """Return `base + slot` for each live slot in `[lo, hi)`, in order."""
        if self.dense is not None:
            dense = self.dense
            return [base + low for low in range(lo, hi) if dense[2 * low] is not None]
        assert self.sparse is not None
        return sorted([base + low for low in self.sparse if lo <= low < hi])


class SeqIndex:
    """The live seqs of one owner."""

    __slots__ = ("_count", "_pages", "sum")

    def __init__(self) -> None:
        self._pages: dict[int, _SeqPage] = {}
        self._count = 0
        self.sum = 0  # of `mix(seq, version)` over everything live, modulo 2**64

    def __len__(self) -> int:
        return self._count

    def get(self, seq: int) -> Key | None:
        """Return `(channel, client)` of `seq`, or None if the seq is not live."""
        page = self._pages.get(seq >> _SHIFT)
        return None if page is None else page.get(seq & _LOW)

    def sample(self, share: float) -> int:
        """Return a seq in the page at fraction `share` (< 1) of all pages; 0 if there are none."""
        pages = list(self._pages)
        return (pages[int(share * len(pages))] << _SHIFT) + 1 if pages else 0

    def put(self, seq: int, key: Key, version: int) -> None:
        """Add `seq`, which must not be live yet."""
        number = seq >> _SHIFT
        page = self._pages.get(number)
        if page is None:
            page = self._pages[number] = _SeqPage()
        page.put(seq & _LOW, key)
        mixed = mix(seq, version)
        page.sum = (page.sum + mixed) & _MASK
        self.sum = (self.sum + mixed) & _MASK
        self._count += 1

    def put_run(self, first: int, run: list[str | None], versions: Versions) -> None:
        """Add consecutive seqs from `first`, none of which may be live yet.

        `run` is `[channel, client, channel, client, ...]`, with `None, None` for a seq to skip.
        Seqs missing from `versions` have version 0.
        """
        for at in range(first & ~_LOW, first + len(run) // 2, PAGE_SEQS):
            lo = max(first, at)
            part = run[2 * (lo - first) : 2 * (at + PAGE_SEQS - first)]
            page = self._pages.get(at >> _SHIFT) or _SeqPage()
            seqs = page.put_run(lo & _LOW, part)
            live = compress(count(lo), part[0::2])  # a channel name is never empty
            if versions:
                mixed = sum([mix(x, versions.get(x, _ZERO)[0]) for x in live])
            elif 2 * seqs == len(part):
                mixed = mix_run(lo, seqs)
            else:
                mixed = sum(map(mix, live, repeat(0)))
            if seqs:
                self._pages[at >> _SHIFT] = page
                page.sum = (page.sum + mixed) & _MASK
                self.sum = (self.sum + mixed) & _MASK
                self._count += seqs

    def entries(self, ranges: Ranges) -> dict[str, dict[str, int]]:
        """Return channel -> client -> seq for the live seqs inside `ranges`, in seq order."""
        if len(ranges) == 2 and ranges[1] - ranges[0] == 1:  # a single join
            key = self.get(ranges[0])
            return {} if key is None else {key[0]: {key[1]: ranges[0]}}
        found: dict[str, dict[str, int]] = {}
        for number, lo, hi in self._overlapping(ranges):
            slots, channels, clients = self._pages[number].rows(lo, hi)
            base = number << _SHIFT
            seqs = range(base + lo, base + hi) if len(slots) == hi - lo else None
            channel = channels[0] if channels else None
            if seqs and channel is not None and channels.count(channel) == len(seqs):
                found.setdefault(channel, {}).update(zip(clients, seqs, strict=True))
                continue
            before = None
            into: dict[str, int] = {}
            for low, channel, client in zip(slots, channels, clients, strict=True):
                if channel is None:
                    continue
                if channel is not before:
                    before, into = channel, found.setdefault(channel, {})
                into[client] = base + low
        return found

    def remove(self, seq: int, version: int) -> None:
        """Remove the live `seq`, whose current version is `version`."""
        number = seq >> _SHIFT
        page = self._pages[number]
        page.remove(seq & _LOW)
        mixed = mix(seq, version)
        page.sum = (page.sum - mixed) & _MASK
        self.sum = (self.sum - mixed) & _MASK
        self._count -= 1
        if not page.count:
            del self._pages[number]

    def set_version(self, seq: int, old: int, new: int) -> None:
        """Update the checksums for a change of `seq` from version `old` to `new`."""
        moved = mix(seq, new) - mix(seq, old)
        page = self._pages[seq >> _SHIFT]
        page.sum = (page.sum + moved) & _MASK
        self.sum = (self.sum + moved) & _MASK

    def within(self, ranges: Ranges) -> Iterator[int]:
        """Iterate over the live seqs in `ranges`, in order. O(existing pages), not O(width)."""
        if len(ranges) == 2 and ranges[1] - ranges[0] == 1:  # a single join or removal
            return iter(ranges[:1] if self.get(ranges[0]) else ())
        return chain.from_iterable(
            self._pages[number].seqs(number << _SHIFT, lo, hi)
            for number, lo, hi in self._overlapping(ranges)
        )

    def sum_within(self, ranges: Ranges, versions: Versions) -> int:
        """Return the checksum inside `ranges`. Seqs missing from `versions` have version 0."""
        total, edges = 0, list[int]()
        for lo, hi in pairs(ranges):
            first, beyond = (lo + _LOW) >> _SHIFT, hi >> _SHIFT
            if first < beyond:
                total += sum([page.sum for page in self._pages_between(first, beyond)])
                if lo < first << _SHIFT:
                    edges += (lo, first << _SHIFT)
                lo = beyond << _SHIFT
            if lo < hi:
                edges += (lo, hi)
        for number, lo, hi in self._overlapping(tuple(edges)):
            base = number << _SHIFT
            for seq in self._pages[number].seqs(base, lo, hi):
                extra = versions.get(seq)
                total += mix(seq, extra[0] if extra else 0)
        return total & _MASK

    def _pages_between(self, first: int, beyond: int) -> Iterator[_SeqPage]:
        """Iterate over the existing pages numbered `first` to `beyond - 1`, in any order."""
        if beyond - first < len(self._pages):
            return filter(None, map(self._pages.get, range(first, beyond)))
        return (page for number, page in self._pages.items() if first <= number < beyond)

    def _overlapping(self, ranges: Ranges) -> Iterator[tuple[int, int, int]]:
        """Yield `(page number, start slot, end slot)` for each existing page in `ranges`."""
        order: list[int] = []  # sorted only once: a peer may send many very wide ranges
        for lo, hi in pairs(ranges):
            first, last = lo >> _SHIFT, (hi - 1) >> _SHIFT
            numbers: Sequence[int] = range(first, last + 1)
            if last - first >= len(self._pages):
                order = order or sorted(self._pages)
                numbers = order[bisect_left(order, first) : bisect_right(order, last)]
            for number in numbers:
                if number in self._pages:
                    base = number << _SHIFT
                    yield number, max(lo - base, 0), min(hi - base, PAGE_SEQS)
