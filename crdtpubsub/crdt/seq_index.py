"""What one owner's births stand for: birth -> (channel, client), and sums over them.

The live births of a node are nearly dense while it is young and a few among many when it
is old. Pages of 256 births serve both: a crowded page is one flat list (16 bytes a birth),
a sparse one a small dict, an empty one is gone. Each page keeps its own sum, so that the sum
of any long run costs a few additions and not a walk.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, compress, count, repeat
from typing import Any, Final

from crdtpubsub.crdt.intervals import Ranges, pairs

__all__ = ["PAGE_SEQS", "SeqIndex", "mix", "mix_run"]

PAGE_SEQS: Final = 256
_SHIFT: Final = 8
_LOW: Final = PAGE_SEQS - 1
_CROWDED: Final = 24  # a dict of tuples this long weighs about as much as a full list
_SPARSE: Final = 12  # hysteresis: a page at the edge does not change shape at each turn
_MASK: Final = (1 << 64) - 1

Key = tuple[str, str]
"""`(channel, client id)`."""

Versions = Mapping[int, tuple[int, str, bytes]]
"""Birth -> an extra, which begins with a version."""

_ZERO: Final = (0, "", b"")


def mix(seq: int, version: int) -> int:
    """A 64-bit hash of one live birth at one version, to be *added* into a sum.

    The finaliser of SplitMix64 (Steele, Lea, Flood, OOPSLA 2014). It must not be linear:
    with a linear mix {1, 4} and {2, 3} would have one sum.
    """
    z = (seq * 0x9E3779B97F4A7C15 + version * 0xD1B54A32D192ED03) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)


_LANE_BITS: Final = 128
_ONES: Final = sum([1 << _LANE_BITS * n for n in range(PAGE_SEQS)])
_RAMP: Final = sum([n << _LANE_BITS * n for n in range(PAGE_SEQS)])


def mix_run(first: int, seqs: int) -> int:
    """The sum of `mix(seq, 0)` over that many births from `first` on, at most a page of them.

    Side by side in one long int, each in the lower half of a lane of 128 bits: what a product or a
    shift leaves in the upper half is masked. Four times as fast as one by one.
    """
    whole = (1 << _LANE_BITS * seqs) - 1
    ones = _ONES & whole
    low = ones * _MASK
    z = (ones * first + (_RAMP & whole)) * 0x9E3779B97F4A7C15 & low
    z = ((z ^ (z >> 30)) & low) * 0xBF58476D1CE4E5B9 & low
    z = ((z ^ (z >> 27)) & low) * 0x94D049BB133111EB & low
    return ((z ^ (z >> 31)) & low) % ((1 << _LANE_BITS) - 1)  # the sum of its digits


class _Page:
    """Up to 256 births: a flat list of channel, client when crowded, else a dict.

    The list of a full one is a tuple: of one that holds but strings the garbage collector takes its
    eyes, and a node may hold thousands. Full it stays until one goes, and never gets again.
    """

    __slots__ = ("count", "crowded", "sparse", "sum")

    def __init__(self) -> None:
        self.count = 0
        self.sum = 0
        self.sparse: dict[int, Key] | None = {}
        self.crowded: list[str | None] | tuple[str | None, ...] | None = None

    def get(self, low: int) -> Key | None:
        if self.crowded is not None:
            channel = self.crowded[2 * low]
            return None if channel is None else (channel, self.crowded[2 * low + 1] or "")
        assert self.sparse is not None
        return self.sparse.get(low)

    def put(self, low: int, key: Key) -> None:
        self.count += 1
        if self.sparse is None:
            crowded = self._crowd()
            crowded[2 * low], crowded[2 * low + 1] = key
            if self.count == PAGE_SEQS:
                self.crowded = tuple(crowded)
            return
        self.sparse[low] = key
        if self.count > _CROWDED:
            self._crowd()

    def remove(self, low: int) -> None:
        self.count -= 1
        if self.sparse is not None:
            del self.sparse[low]
            return
        crowded = self._crowd()
        crowded[2 * low] = crowded[2 * low + 1] = None
        if self.count < _SPARSE:
            sparse: dict[int, Key] = {}
            for at in range(PAGE_SEQS):
                if (channel := crowded[2 * at]) is not None:
                    sparse[at] = (channel, crowded[2 * at + 1] or "")
            self.sparse, self.crowded = sparse, None

    def put_run(self, lo: int, run: list[str | None]) -> int:
        """Fill the free places from `lo` on with channel, client, channel ...; how many births."""
        seqs = len(run) // 2 - run[0::2].count(None)
        if self.sparse is not None and self.count + seqs <= _CROWDED:
            for at, (channel, client) in enumerate(zip(run[0::2], run[1::2], strict=True), lo):
                if channel is not None:
                    self.sparse[at] = (channel, client or "")
        else:
            crowded = self._crowd()
            crowded[2 * lo : 2 * lo + len(run)] = run
            if self.count + seqs == PAGE_SEQS:
                self.crowded = tuple(crowded)
        self.count += seqs
        return seqs

    def rows(self, lo: int, hi: int) -> tuple[Sequence[int], Sequence[str | None], Sequence[str]]:
        """From `lo` to `hi`, rising: places, their channels (None: nothing there), clients."""
        if self.crowded is not None:
            crowded: Sequence[Any] = self.crowded
            return range(lo, hi), crowded[2 * lo : 2 * hi : 2], crowded[2 * lo + 1 : 2 * hi : 2]
        assert self.sparse is not None
        places = sorted([low for low in self.sparse if lo <= low < hi])
        keys = [self.sparse[low] for low in places]
        return places, [key[0] for key in keys], [key[1] for key in keys]

    def _crowd(self) -> list[str | None]:
        """The list of a crowded page, to be changed."""
        if self.crowded is None:
            assert self.sparse is not None
            crowded: list[str | None] = [None] * (2 * PAGE_SEQS)
            for at, (channel, client) in self.sparse.items():
                crowded[2 * at], crowded[2 * at + 1] = channel, client
            self.sparse, self.crowded = None, crowded
        elif isinstance(self.crowded, tuple):
            self.crowded = list(self.crowded)
        return self.crowded

    def seqs(self, base: int, lo: int, hi: int) -> list[int]:
        """What is here from `lo` to `hi`, rising, each as `base` + its place."""
        if self.crowded is not None:
            crowded = self.crowded
            return [base + low for low in range(lo, hi) if crowded[2 * low] is not None]
        assert self.sparse is not None
        return sorted([base + low for low in self.sparse if lo <= low < hi])


class SeqIndex:
    """The live births of one owner."""

    __slots__ = ("_count", "_pages", "sum")

    def __init__(self) -> None:
        self._pages: dict[int, _Page] = {}
        self._count = 0
        self.sum = 0  # of `mix(seq, version)` over everything live, modulo 2**64

    def __len__(self) -> int:
        return self._count

    def get(self, seq: int) -> Key | None:
        """Whose membership `seq` is, or None if it is not live."""
        page = self._pages.get(seq >> _SHIFT)
        return None if page is None else page.get(seq & _LOW)

    def some(self, share: float) -> int:
        """A birth of the page at that share (below 1) of all pages; 0 if nothing is live."""
        pages = list(self._pages)
        return (pages[int(share * len(pages))] << _SHIFT) + 1 if pages else 0

    def put(self, seq: int, key: Key, version: int) -> None:
        """Note a live birth, which must not be live yet."""
        number = seq >> _SHIFT
        page = self._pages.get(number)
        if page is None:
            page = self._pages[number] = _Page()
        page.put(seq & _LOW, key)
        mixed = mix(seq, version)
        page.sum = (page.sum + mixed) & _MASK
        self.sum = (self.sum + mixed) & _MASK
        self._count += 1

    def put_run(self, first: int, run: list[str | None], versions: Versions) -> None:
        """Note live births, none of which is live yet: channel, client of `first`, of the next ...

        None twice stands for a birth that is not live. `versions` names those not at 0.
        """
        for at in range(first & ~_LOW, first + len(run) // 2, PAGE_SEQS):
            lo = max(first, at)
            part = run[2 * (lo - first) : 2 * (at + PAGE_SEQS - first)]
            page = self._pages.get(at >> _SHIFT) or _Page()
            seqs = page.put_run(lo & _LOW, part)
            live = compress(count(lo), part[0::2])  # a channel has a name: it is not ''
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
        """Channel -> client -> birth of what is live inside `ranges`, rising."""
        if len(ranges) == 2 and ranges[1] - ranges[0] == 1:  # a join
            key = self.get(ranges[0])
            return {} if key is None else {key[0]: {key[1]: ranges[0]}}
        found: dict[str, dict[str, int]] = {}
        for number, lo, hi in self._touched(ranges):
            places, channels, clients = self._pages[number].rows(lo, hi)
            base = number << _SHIFT
            seqs = range(base + lo, base + hi) if len(places) == hi - lo else None
            channel = channels[0] if channels else None
            if seqs and channel is not None and channels.count(channel) == len(seqs):
                found.setdefault(channel, {}).update(zip(clients, seqs, strict=True))
                continue
            before, into = None, dict[str, int]()
            for low, channel, client in zip(places, channels, clients, strict=True):
                if channel is None:
                    continue
                if channel is not before:
                    before, into = channel, found.setdefault(channel, {})
                into[client] = base + low
        return found

    def remove(self, seq: int, version: int) -> None:
        """Forget a live birth, which has `version`."""
        number = seq >> _SHIFT
        page = self._pages[number]
        page.remove(seq & _LOW)
        mixed = mix(seq, version)
        page.sum = (page.sum - mixed) & _MASK
        self.sum = (self.sum - mixed) & _MASK
        self._count -= 1
        if not page.count:
            del self._pages[number]

    def reversion(self, seq: int, old: int, new: int) -> None:
        """Move a live birth from version `old` to `new`."""
        moved = mix(seq, new) - mix(seq, old)
        page = self._pages[seq >> _SHIFT]
        page.sum = (page.sum + moved) & _MASK
        self.sum = (self.sum + moved) & _MASK

    def within(self, ranges: Ranges) -> Iterator[int]:
        """The live births inside `ranges`, rising. O(pages touched), never O(width of a run)."""
        if len(ranges) == 2 and ranges[1] - ranges[0] == 1:  # a join, a removal
            return iter(ranges[:1] if self.get(ranges[0]) else ())
        return chain.from_iterable(
            self._pages[number].seqs(number << _SHIFT, lo, hi)
            for number, lo, hi in self._touched(ranges)
        )

    def sum_within(self, ranges: Ranges, versions: Versions) -> int:
        """The sum over the live births inside `ranges`; `versions` names those not at 0."""
        total, edges = 0, list[int]()
        for lo, hi in pairs(ranges):
            first, beyond = (lo + _LOW) >> _SHIFT, hi >> _SHIFT
            if first < beyond:
                total += sum([page.sum for page in self._whole(first, beyond)])
                if lo < first << _SHIFT:
                    edges += (lo, first << _SHIFT)
                lo = beyond << _SHIFT
            if lo < hi:
                edges += (lo, hi)
        for number, lo, hi in self._touched(tuple(edges)):
            base = number << _SHIFT
            for seq in self._pages[number].seqs(base, lo, hi):
                extra = versions.get(seq)
                total += mix(seq, extra[0] if extra else 0)
        return total & _MASK

    def _whole(self, first: int, beyond: int) -> Iterator[_Page]:
        """The pages there are from `first` on, in any order."""
        if beyond - first < len(self._pages):
            return filter(None, map(self._pages.get, range(first, beyond)))
        return (page for number, page in self._pages.items() if first <= number < beyond)

    def _touched(self, ranges: Ranges) -> Iterator[tuple[int, int, int]]:
        """`(page number, first, beyond last)` for every existing page that `ranges` touch."""
        order: list[int] = []  # all pages, once: a peer may say many runs that are each very wide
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
