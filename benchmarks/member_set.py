"""How much memory and garbage collection time does a membership cost in the set alone?

Setup     One process, no node: the set of one owner is merged into that of another, in parts.
Measures  Bytes that Python allocated for the merged copy; the time of a full collection.
Excludes  The names, which both copies share.
Compares  Few large channels with many small ones.
Run       python -m benchmarks.member_set --channels 100 --clients 1000
Prints    One JSON line: bytes_per_membership, collect_ms.
"""

from __future__ import annotations

import gc
import sys
import tracemalloc
from time import perf_counter

from benchmarks.harness.output import emit, parser
from crdtpubsub.crdt.intervals import difference
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.names import NodeId

PART = 1500


def copied(channels: int, clients: int) -> tuple[MemberSet, MemberSet, int]:
    """An owner's set, a copy on another node, and the bytes of the copy."""
    rooms, names = [f"room-{n}" for n in range(channels)], [f"c-{n}" for n in range(clients)]
    owner, other = MemberSet(NodeId("a" * 32)), MemberSet(NodeId("b" * 32))
    for room in rooms:
        for name in names:
            owner.join(room, name)
    other.add_owner(owner.me)
    left = owner.seen(owner.me)
    tracemalloc.start()
    while left:
        part = owner.prefix(owner.me, left, PART)
        other.merge(owner.delta(owner.me, part))
        left = difference(left, part)
    held = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    return owner, other, held


def main() -> int:
    cli = parser(__doc__)
    cli.add_argument("--channels", type=int, default=100)
    cli.add_argument("--clients", type=int, default=1000, help="in each channel")
    args = cli.parse_args()
    sets = copied(args.channels, args.clients)
    began = perf_counter()
    gc.collect()
    emit(
        "member_set",
        f"{args.channels} x {args.clients}",
        bytes_per_membership=round(sets[2] / (args.channels * args.clients), 1),
        collect_ms=round(1000 * (perf_counter() - began), 1),
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
