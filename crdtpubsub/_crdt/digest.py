"""Anti-entropy in one round trip: a set's digest, and the deltas that the digest's set lacks.

A `ChannelMap` uses this. Nodes can ask again, so they use
_protocol/engine/replication/antientropy.py.

A digest has each owner's seen ranges, which show the joins that are missing. A removal does not
change those ranges. So the digest also cuts the live seqs into *segments*, each with a checksum.
A segment is a run of the pages of `SeqIndex`, and its checksum is the sum of theirs.

The rule: merging the answer to a digest equals merging the whole set. The answer has

    the seqs that the digest has not seen    with their live entries
    in each segment whose checksum differs   the seqs that were removed

Both are true of the answering set whatever the digest says, so a stale or forged digest cannot
cause a wrong removal. Neither set may have extras: an answer omits updates.
"""

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import EMPTY, Ranges, difference, from_seqs, intersection, union
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._crdt.owner import Owner
from crdtpubsub._crdt.seq_index import PAGE_SEQS, mix
from crdtpubsub.names import NodeId

SEGMENT_LIVE_MAX: Final = 320
"""The most live seqs in a segment. It is no part of the format.

A larger segment shortens the digest, and lengthens the answer. A segment takes 16 bytes, and two
neighbours have more than this many live seqs, so a digest has about 0.1 byte for each at most.
The answer for a segment that differs has up to 16 bytes for each live seq: 5 kB.
"""

_SUMS_END: Final = 2**64


class OwnerDigest(Struct, frozen=True):
    """What a set has of one owner. The set has no live seq beyond the last segment."""

    owner: NodeId
    seen: Ranges
    ends: tuple[int, ...]  # of each segment, the number of the first page behind it
    sums: tuple[int, ...]  # of each segment, the checksum of its live seqs


def digest_of(members: MemberSet) -> list[OwnerDigest]:
    """Return a digest for each owner with seen seqs. O(pages)."""
    return [_owner_digest(state) for state in members.states() if state.seen]


def deltas_for(members: MemberSet, digests: Iterable[OwnerDigest]) -> list[Delta]:
    """Return what `members` would add to the set that has `digests`. O(digests + members)."""
    by_owner = {digest.owner: digest for digest in digests}
    deltas = []
    for state in members.states():
        digest = by_owner.get(state.node) or OwnerDigest(state.node, EMPTY, (), ())
        delta = _owner_delta(state, digest)
        if delta.ranges:
            deltas.append(delta)
    return deltas


def _owner_digest(state: Owner) -> OwnerDigest:
    ends: list[int] = []
    sums: list[int] = []
    segment_live = 0
    for page, live, checksum in state.seqs.pages():
        if ends and segment_live + live <= SEGMENT_LIVE_MAX:
            ends[-1] = page + 1
            sums[-1] = (sums[-1] + checksum) % _SUMS_END
            segment_live += live
        else:
            ends.append(page + 1)
            sums.append(checksum)
            segment_live = live
    return OwnerDigest(state.node, tuple(state.seen), tuple(ends), tuple(sums))


def _owner_delta(state: Owner, digest: OwnerDigest) -> Delta:
    seen = tuple(state.seen)
    unseen = state.delta(difference(seen, digest.seen))
    differing = intersection(_differing_segments(state, digest, unseen.seqs()), seen)
    removed = difference(differing, from_seqs(state.seqs.within(differing)))
    return Delta(state.node, union(unseen.ranges, removed), unseen.entries)


def _differing_segments(state: Owner, digest: OwnerDigest, unseen_live: Iterable[int]) -> Ranges:
    """Return the seqs of the segments in which `state` has other live seqs than `digest`.

    The live seqs that `digest` has not seen do not count, so a join alone is no difference.
    """
    sums = [0] * (len(digest.ends) + 1)  # the last is for the pages beyond all segments
    for page, _, checksum in state.seqs.pages():
        sums[bisect_right(digest.ends, page)] += checksum
    for seq in unseen_live:
        sums[bisect_right(digest.ends, seq // PAGE_SEQS)] -= mix(seq, 0)
    bounds: list[int] = []
    start = 0
    for end, theirs, ours in zip(digest.ends, digest.sums, sums, strict=False):
        if ours % _SUMS_END != theirs:
            if bounds and bounds[-1] == start:  # adjacent segments form one range
                bounds[-1] = end
            else:
                bounds += (start, end)
        start = end
    return tuple([page * PAGE_SEQS for page in bounds])
