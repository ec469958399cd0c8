"""Sets of sequence numbers as sorted, disjoint, non-adjacent, half-open intervals.

`Ranges` is one flat tuple `(lo, hi, lo, hi, ...)`, so that the usual case, one interval, is two
ints, and equal sets are equal tuples. Sequence numbers (seqs) start at 1. For example,
`(1, 4, 7, 8)` is the set {1, 2, 3, 7}.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

Ranges = tuple[int, ...]

AnyRanges = Ranges | list[int]
"""Ranges, or the same bounds in a list that `union_in_place` changes."""

EMPTY: Final[Ranges] = ()

_SPLICES_MAX: Final = 256
"""Each splice moves the rest of a list. For more intervals, one pass over the list is quicker."""


def pairs(ranges: AnyRanges) -> Iterator[tuple[int, int]]:
    """Iterate over the intervals: `(lo, hi)` stands for seqs lo .. hi - 1."""
    flat = iter(ranges)
    return zip(flat, flat, strict=True)


def is_ranges(flat: tuple[int, ...]) -> bool:
    """Return whether `flat` is well formed: of even length, positive and strictly increasing."""
    if len(flat) % 2:
        return False
    last = 0
    for bound in flat:
        if bound <= last:
            return False
        last = bound
    return True


def contains(ranges: AnyRanges, seq: int) -> bool:
    """Return whether `seq` is in `ranges`. O(log ranges)."""
    if len(ranges) == 2:  # the usual case
        lo, hi = ranges
        return lo <= seq < hi
    # A seq is inside an interval if an odd number of bounds is at or below it.
    return bisect_right(ranges, seq) % 2 == 1


def count(ranges: AnyRanges) -> int:
    if len(ranges) == 2:  # the usual case
        lo, hi = ranges
        return hi - lo
    return sum(ranges[1::2]) - sum(ranges[0::2])  # all upper bounds less all lower bounds


def top(ranges: AnyRanges) -> int:
    """Return the first seq above all ranges; 1 if there are none."""
    return ranges[-1] if ranges else 1


def from_seqs(seqs: Iterable[int]) -> Ranges:
    """Return the ranges of `seqs`, which may be unordered and contain duplicates."""
    flat: list[int] = []
    for seq in sorted(seqs):
        if not flat or seq > flat[-1]:
            flat += (seq, seq + 1)
        elif seq == flat[-1]:  # it extends the last interval; a lower seq is a duplicate
            flat[-1] = seq + 1
    return tuple(flat)


def union(a: Ranges, b: Ranges) -> Ranges:
    """Return the seqs in `a` or `b`. O(a + b); O(1) if one interval extends another."""
    if not b:
        return a
    if not a:
        return b
    if len(a) == 2 and len(b) == 2:
        a_lo, a_hi = a
        b_lo, b_hi = b
        if a_lo <= b_lo <= a_hi:
            return a if b_hi <= a_hi else (a_lo, b_hi)
    flat: list[int] = []
    for lo, hi in sorted((*pairs(a), *pairs(b))):
        if not flat or lo > flat[-1]:
            flat += (lo, hi)
        elif hi > flat[-1]:  # it extends the last interval
            flat[-1] = hi
    return tuple(flat)


def union_in_place(bounds: list[int], ranges: Ranges) -> bool:
    """Add `ranges` to `bounds`, and return whether any seq was new."""
    if len(ranges) > 2 * _SPLICES_MAX:
        count_before = count(bounds)
        bounds[:] = union(tuple(bounds), ranges)
        return count(bounds) > count_before
    has_grown = False
    for lo, hi in pairs(ranges):
        start = bisect_left(bounds, lo)
        stop = bisect_right(bounds, hi)
        # At an odd position, a bound touches an existing interval, whose own bound stays.
        outer = [bound for bound, at in ((lo, start), (hi, stop)) if at % 2 == 0]
        has_grown |= bounds[start:stop] != outer
        bounds[start:stop] = outer
    return has_grown


def intersection(a: Ranges, b: AnyRanges) -> Ranges:
    """Return the seqs in both `a` and `b`. O(a + b)."""
    if len(a) == 2 and len(b) == 2:  # the usual case
        a_lo, a_hi = a
        b_lo, b_hi = b
        lo = max(a_lo, b_lo)
        hi = min(a_hi, b_hi)
        return (lo, hi) if lo < hi else EMPTY
    flat: list[int] = []
    i = j = 0  # the positions of the current intervals in `a` and `b`
    while i < len(a) and j < len(b):
        a_hi = a[i + 1]
        b_hi = b[j + 1]
        lo = max(a[i], b[j])
        hi = min(a_hi, b_hi)
        if lo < hi:
            flat += (lo, hi)
        if a_hi < b_hi:  # move on from the interval that ends first
            i += 2
        else:
            j += 2
    return tuple(flat)


def difference(a: Ranges, b: Ranges) -> Ranges:
    """Return the seqs in `a` and not in `b`. O(a + b)."""
    if a and len(b) == 2:
        b_lo, b_hi = b
        if b_lo <= a[0] and a[-1] <= b_hi:
            return EMPTY  # the usual case: `b` is one interval around all of `a`
    flat: list[int] = []
    start = 0  # the position in `b` of the first interval that ends above `lo`
    for lo, hi in pairs(a):
        while start < len(b) and b[start + 1] <= lo:
            start += 2
        # Cut out each interval of `b` that begins below `hi`. `lo` moves behind the cut.
        at = start
        while at < len(b) and b[at] < hi:
            cut_lo = b[at]
            cut_hi = b[at + 1]
            if lo < cut_lo:
                flat += (lo, cut_lo)
            lo = max(lo, cut_hi)
            at += 2
        if lo < hi:
            flat += (lo, hi)
    return tuple(flat)
