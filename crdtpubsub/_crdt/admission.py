"""Limits on how much of a delta one merge accepts, and the test for a bulk merge.

A seq is the sequence number of a join, and a member set keeps the ranges of seqs that it has *seen*
of each owner. A seen seq is *live* until its member is removed. A `Ranges` tuple has two numbers
for each range, hence the factors of 2 below. `top(ranges)` is the first seq above all its ranges.

The rule: no peer can grow an owner's seen ranges without bound. A merge takes the part of a delta
that fits. The rest stays unseen, so it counts as neither joined nor removed, and gossip repeats it.
A `ChannelMap` has no gossip, so its set has no such limits.
"""

from typing import Final

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import (
    AnyRanges,
    Ranges,
    difference,
    intersection,
    pairs,
    top,
    union,
)

RANGES_MAX: Final = 64
"""Maximum number of seen ranges per owner. Further ranges are dropped until gossip repeats them."""

JUMP_MAX: Final = 2**32
"""How far one merge may advance an owner's highest seen seq.

A peer could forge a delta with seqs that their owner has not issued yet. The owner must then
continue above them (`MemberSet.skip`). With this limit, a forger needs 2**30 deltas to use up all
seqs. A legitimate larger jump takes several merges.
"""

SEQS_END: Final = 2**62
"""Exclusive upper bound of seqs, also on the wire. No real node reaches it."""

BULK_MIN: Final = 8
"""Minimum size of a bulk merge. Fewer joins are merged as quickly one by one."""

_RANGES_TRIED: Final = 1024
"""How many new ranges of a delta that does not fit are tried. Gossip repeats the rest."""


def admissible(seen: Ranges, ranges: Ranges) -> Ranges:
    """Return the part of `ranges`, lowest first, that keeps `seen` within both limits.

    The last of the `RANGES_MAX` places is reserved for the range that starts at seq 1. A peer sends
    missing seqs in several parts, lowest first. If the first part did not fit, this node would ask
    for the same part for ever.
    """
    if ranges and ranges[-1] > top(seen) + JUMP_MAX:
        ranges = intersection(ranges, (1, top(seen) + JUMP_MAX))
    # The usual case: all ranges fit. The sum of the lengths is a cheap upper bound, so try it
    # first.
    if len(seen) + len(ranges) < 2 * RANGES_MAX or len(union(seen, ranges)) < 2 * RANGES_MAX:
        return ranges
    # Rare: there are too many ranges. Add the new ones to `seen` one by one, and keep those that
    # fit.
    unseen = difference(ranges, seen)
    for lo, hi in pairs(unseen[: 2 * _RANGES_TRIED]):
        grown = union(seen, (lo, hi))
        starts_at_one = grown[0] == 1
        ranges_max = RANGES_MAX if starts_at_one else RANGES_MAX - 1
        if len(grown) <= 2 * ranges_max:
            seen = grown
    # Seqs that are already seen always fit: removing or updating them adds no range.
    return intersection(ranges, seen)


def dense_keys(seen: AnyRanges, delta: Delta) -> list[str | None] | None:
    """Return the keys of `delta` for a bulk merge, or None if the delta does not qualify.

    The list is `[channel, client, channel, client, ...]` in seq order, with `None, None` for a seq
    that is not live. A delta qualifies if it is one range above all seen seqs, with many entries
    and at least half of its seqs live. Bursts of joins and state transfers look like that.
    """
    if len(delta.ranges) != 2:
        return None
    first, beyond = delta.ranges
    width = beyond - first
    if width < BULK_MIN or first < top(seen):
        return None
    # A bulk merge does not call `admissible`, so reject a delta that may exceed one of its limits.
    is_near_ranges_max = len(seen) >= 2 * (RANGES_MAX - 2)
    if is_near_ranges_max or beyond > top(seen) + JUMP_MAX:
        return None
    live = sum(map(len, delta.entries.values()))  # `entries` is channel -> client -> seq
    if live < BULK_MIN or width > 2 * live:
        return None
    keys: list[str | None] = [None] * (2 * width)
    for channel, clients in delta.entries.items():
        if len(clients) == width and tuple(clients.values()) == tuple(range(first, beyond)):
            # A shortcut: one channel has all seqs, in order, so two slices fill the list.
            keys[0::2] = [channel] * width
            keys[1::2] = list(clients)
            break
        for client, seq in clients.items():
            at = 2 * (seq - first)
            keys[at] = channel
            keys[at + 1] = client
    return keys
