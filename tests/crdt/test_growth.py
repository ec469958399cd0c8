"""Members that joined and left leave nothing behind, at their owner and at others."""

import gc
import os
import tracemalloc
from typing import Final

import pytest

from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub.names import NodeId
from tests.conftest import NIGHTLY, scaled

ME, OTHER = NodeId("01" * 16), NodeId("02" * 16)
CYCLES: Final = int(
    os.environ.get("CRDTPUBSUB_TEST_CYCLES") or (scaled(100_000) if NIGHTLY else 10_000)
)


def _cycles(mine: MemberSet, theirs: MemberSet, count: int) -> None:
    for n in range(count):
        channel, client = f"room-{n % 7}", f"client-{n % 50}"
        change, seqs = mine.join(channel, client)
        theirs.merge(mine.delta(ME, seqs))
        (row,) = change.joined
        seq = row[2]
        _, ended = mine.remove(ME, (seq, seq + 1))
        theirs.merge(mine.delta(ME, ended))


@pytest.mark.nightly
def test_memory_returns_to_its_baseline_after_many_joins() -> None:
    """No tombstone, no log and no page is left."""
    mine, theirs = MemberSet(ME), MemberSet(OTHER)
    theirs.add_owner(ME)
    mine.join("kept", "always")
    tracemalloc.start()
    try:
        _cycles(mine, theirs, 2_000)
        gc.collect()
        before, _ = tracemalloc.get_traced_memory()
        _cycles(mine, theirs, CYCLES)
        gc.collect()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert after - before < 64 * 1024
    assert mine.seen(ME) == (1, CYCLES + 2_000 + 2)
    assert (mine.size(ME), theirs.size(ME)) == (1, 0)  # the first join was never sent
    for members in (mine, theirs):
        members.check()
