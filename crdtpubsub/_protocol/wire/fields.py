"""Checks of names, node ids and ranges, for records and stored formats. They raise `FrameError`.

The argument `what` names the field in the error. *Ranges* are the bounds of half-open intervals of
sequence numbers: (1, 4, 7, 8) is {1, 2, 3, 7}.
"""

import re
from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from crdtpubsub._crdt.intervals import Ranges, is_ranges, pairs
from crdtpubsub._protocol.wire.errors import bad, refuse
from crdtpubsub._protocol.wire.limits import ENDPOINT_BYTES_MAX, NODE_ID_PATTERN, SEQ_MAX
from crdtpubsub.names import is_name

_is_node_id: Final = re.compile(NODE_ID_PATTERN).match


@lru_cache(maxsize=1024)
def check_name(what: str, text: str) -> None:
    """Records repeat a few names, and the cache checks those faster than a pattern would."""
    if not is_name(text):
        bad(what, text)


def check_endpoint(endpoint: str) -> None:
    if not endpoint.isprintable() or not 0 < len(endpoint.encode()) <= ENDPOINT_BYTES_MAX:
        bad("endpoint", endpoint)


@lru_cache(maxsize=1024)
def check_node_id(text: str) -> None:
    if not _is_node_id(text):
        bad("node id", text)


def check_ranges(ranges: Ranges) -> None:
    if ranges and (not is_ranges(ranges) or ranges[-1] > SEQ_MAX + 1):  # the end is exclusive
        refuse("malformed ranges")


def check_inside(seqs: Sequence[int], ranges: Ranges) -> None:
    """Check that all `seqs`, which must be sorted, lie in `ranges`."""
    if not seqs:
        return
    if len(ranges) == 2:  # fast path: a single range
        start, end = ranges
        inside = seqs[0] >= start and seqs[-1] < end
    else:
        found = sum(bisect_left(seqs, hi) - bisect_left(seqs, lo) for lo, hi in pairs(ranges))
        inside = found == len(seqs)
    if not inside:
        refuse("a sequence number outside of the ranges")
