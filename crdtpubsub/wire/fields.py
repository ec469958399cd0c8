"""Validators for the fields of records. An invalid field raises `FrameError`."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Sequence
from functools import lru_cache
from itertools import chain
from struct import unpack
from typing import Any

from crdtpubsub.crdt.intervals import Ranges, is_ranges, pairs
from crdtpubsub.names import NodeId, is_name
from crdtpubsub.wire.errors import bad, refuse
from crdtpubsub.wire.header import NOBODY, node_id_of
from crdtpubsub.wire.limits import HEADERS_MAX, PAIR, RELAYS_MAX, SEQ_MAX, U64_MAX

__all__ = [
    "check_headers",
    "check_inside",
    "check_types",
    "flag",
    "known_name",
    "node_id",
    "node_ids",
    "nonce",
    "number",
    "ranges",
    "u64s",
    "unchunked",
]


@lru_cache(maxsize=1024)
def known_name(text: str) -> str | None:
    """Return a shared `str` equal to `text`, or None if `text` is not a valid name."""
    return text if is_name(text) else None


def node_id(value: object) -> NodeId:
    """Read a node id: 16 bytes, not all zero."""
    if type(value) is not bytes or len(value) != 16 or value == NOBODY:
        bad("node id", value)
    return node_id_of(value)


def node_ids(packed: object) -> tuple[NodeId, ...]:
    """Read at most `RELAYS_MAX` node ids from one bin."""
    if type(packed) is not bytes or len(packed) % 16 or len(packed) > 16 * RELAYS_MAX:
        bad("sequence of node ids", packed)
    return tuple([node_id(packed[at : at + 16]) for at in range(0, len(packed), 16)])


def number(what: str, value: object, maximum: int) -> int:
    """Read an int from 0 to `maximum`. A bool is rejected."""
    if type(value) is not int or not 0 <= value <= maximum:
        bad(what, value)
    return value


def nonce(value: object) -> int:
    """Read a nonce, which is a u64."""
    return number("nonce", value, U64_MAX)


def flag(value: object) -> bool:
    """Read a bool."""
    if type(value) is not bool:
        bad("bool", value)
    return value


def unchunked(chunks: object) -> list[Any]:
    """Flatten a list that was encoded as an array of arrays."""
    if type(chunks) is not tuple:
        bad("list of chunks", chunks)
    if len(chunks) == 1 and type(chunks[0]) is tuple:
        return list(chunks[0])
    check_types("chunk", chunks, tuple)
    return list(chain.from_iterable(chunks))


def u64s(packed: object) -> tuple[int, ...]:
    """Read a bin of big-endian u64s."""
    if type(packed) is not bytes or len(packed) % 8:
        bad("sequence of u64", packed)
    if len(packed) == 16:  # fast path: a single range
        return PAIR.unpack(packed)
    return unpack(f">{len(packed) // 8}Q", packed)


def ranges(packed: object) -> Ranges:
    """Read well-formed ranges of sequence numbers."""
    flat = u64s(packed)
    if not is_ranges(flat) or (flat and flat[-1] > SEQ_MAX + 1):
        refuse("malformed ranges")
    return flat


def check_types(what: str, values: Collection[object], expected: type) -> None:
    """Check that all `values` have exactly the type `expected`: a bool is not an int."""
    if list(map(type, values)).count(expected) != len(values):
        refuse(f"something among others is no {what}")


def check_inside(seqs: Sequence[int], ranges: Ranges) -> None:
    """Check that all `seqs`, which must be sorted, lie in `ranges`."""
    if not seqs:
        return
    if len(ranges) == 2:
        inside = seqs[0] >= ranges[0] and seqs[-1] < ranges[1]
    else:
        found = sum(bisect_left(seqs, hi) - bisect_left(seqs, lo) for lo, hi in pairs(ranges))
        inside = found == len(seqs)
    if not inside:
        refuse("a sequence number outside of the ranges")


def check_headers(headers: object) -> None:
    """Check that `headers` is a dict of at most `HEADERS_MAX` pairs of str."""
    if type(headers) is not dict or len(headers) > HEADERS_MAX:
        bad("map of headers", headers)
    check_types("header", headers, str)  # their lengths are limited by the unpacker
    check_types("header", headers.values(), str)
