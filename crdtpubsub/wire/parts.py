"""Validation of the purely numeric parts of records."""

from __future__ import annotations

from operator import lt

from crdtpubsub.crdt.intervals import count
from crdtpubsub.crdt.token import Writes
from crdtpubsub.wire import fields
from crdtpubsub.wire.errors import bad, refuse
from crdtpubsub.wire.limits import SEQ_MAX, U32_MAX, U64_MAX
from crdtpubsub.wire.messages import DigestEntry

__all__ = ["read_digest_entry", "read_writes"]


def read_writes(part: object) -> Writes:
    """Read one owner's writes from an ASK record."""
    if type(part) is not tuple or len(part) != 5:
        bad("part of a question", part)
    owner, top, written, removed, updates = part
    flat = fields.u64s(updates)
    seqs = flat[0::2]
    if len(flat) % 2 or not all(map(lt, seqs, seqs[1:])) or (seqs and seqs[0] < 1):
        refuse("updates are not rising sequence numbers with one version each")
    if max(seqs, default=1) > SEQ_MAX or max(flat[1::2], default=0) > U32_MAX:
        refuse("an update is out of range")
    return Writes(
        fields.node_id(owner),
        max(1, fields.number("top", top, SEQ_MAX)),
        fields.ranges(written),
        fields.ranges(removed),
        tuple(zip(seqs, flat[1::2], strict=True)),
    )


def read_digest_entry(entry: object) -> DigestEntry:
    """Read one owner's digest entry."""
    if type(entry) is not tuple or len(entry) != 4:
        bad("row", entry)
    owner, packed_ranges, live, sum_ = entry
    ranges = fields.ranges(packed_ranges)
    return DigestEntry(
        fields.node_id(owner),
        ranges,
        fields.number("count of live sequence numbers", live, count(ranges)),
        fields.number("sum", sum_, U64_MAX),
    )
