"""How much of what a delta says a set takes in at once: what one owner can make it remember."""

from __future__ import annotations

from typing import Final

from crdtpubsub.crdt.delta import Delta
from crdtpubsub.crdt.intervals import Ranges, difference, intersection, pairs, top, union

__all__ = ["JUMP_MAX", "RANGES_MAX", "SEQS_END", "admissible", "in_a_row"]

RANGES_MAX: Final = 64
"""Most runs of births remembered per owner. What would open one more is dropped: it only delays."""

JUMP_MAX: Final = 2**32
"""A merge takes an owner's births no further than this beyond those known.

So a lie about its counter takes 2**30 deltas to use up the numbers there are, and the owner can
skip what was claimed (`MemberSet.skip`). Honest sets come to more in several merges.
"""

SEQS_END: Final = 2**62
"""Births are below this (and the wire carries no more): nobody mints so many honestly."""

ROW_MIN: Final = 8
"""Fewer joins are merged as quickly one by one."""

_RANGES_TRIED: Final = 1024
"""How many runs that do not fit are tried one by one; the rest of such a delta comes again."""


def admissible(seen: Ranges, ranges: Ranges) -> Ranges:
    """As much of `ranges` as `seen` can take without growing beyond `RANGES_MAX`, lowest first.

    One place is kept for the run that starts at birth 1: a repair in parts begins there,
    and with no place for its first part it would begin again for ever.
    """
    if ranges and ranges[-1] > top(seen) + JUMP_MAX:
        ranges = intersection(ranges, (1, top(seen) + JUMP_MAX))
    if len(seen) + len(ranges) < 2 * RANGES_MAX or len(union(seen, ranges)) < 2 * RANGES_MAX:
        return ranges
    # What was seen can always be said again: to say that it was removed opens no run.
    kept = list(intersection(ranges, seen))
    for lo, hi in pairs(difference(ranges, seen)[: 2 * _RANGES_TRIED]):
        grown = union(seen, (lo, hi))
        if len(grown) <= 2 * (RANGES_MAX if grown[0] == 1 else RANGES_MAX - 1):
            seen = grown
            kept += (lo, hi)
    return _joined(kept)


def in_a_row(seen: Ranges, delta: Delta) -> list[str | None] | None:
    """Channel, client of the first birth, of the next ..., None twice where nothing is live.

    For births in one run beyond all those seen, many of them and most of them live: joins in a
    row, and what a late joiner is told. Of another delta: None.
    """
    ranges = delta.ranges
    if len(ranges) != 2 or ranges[0] < top(seen) or len(seen) >= 2 * RANGES_MAX - 4:
        return None
    seqs = sum(map(len, delta.entries.values()))
    width = ranges[1] - ranges[0]
    if seqs < ROW_MIN or width > 2 * seqs or ranges[1] > top(seen) + JUMP_MAX:
        return None
    run: list[str | None] = [None] * (2 * width)
    for channel, clients in delta.entries.items():
        if len(clients) == width and tuple(clients.values()) == tuple(range(*ranges)):
            run[0::2], run[1::2] = [channel] * width, list(clients)
            break
        for client, seq in clients.items():
            at = 2 * (seq - ranges[0])
            run[at], run[at + 1] = channel, client
    return run


def _joined(flat: list[int]) -> Ranges:
    """The runs whose bounds are in `flat`, in any order."""
    bounds: list[int] = []
    for lo, hi in sorted(pairs(tuple(flat))):
        if bounds and lo == bounds[-1]:
            bounds[-1] = hi
        else:
            bounds += (lo, hi)
    return tuple(bounds)
