"""Frames as bytes: a fixed header, then a msgpack array of records.

Encoding trusts the caller. Decoding is strict: every byte string gives a `Frame` or a `FrameError`,
and one bad record rejects its whole frame. The cost of decoding is bounded by the input size: see
`limits.CHUNK` and the budget in `decode`.

A record is `[kind, ...fields]`, of fixed arity. Fields have these types:

    node id       16 bytes, not all zero
    u64s          one bin of big-endian 8-byte numbers: ranges, sequence numbers, hashes
    list          an array of arrays of at most `CHUNK` items each
    node info     [node id, name, endpoint, incarnation, [scope, ...]]
    delta         [node id, u64s ranges, entries, extras]
    entries       a flat list: channel, client count, client, seq, client, seq, ..., channel, ...
    extras        a flat list: seq, version, group, meta, seq, ...
    digest entry  [node id, u64s ranges, count, sum]

A record of an unknown kind is counted and skipped, because a newer release may send it. A frame
with another wire version in its header is rejected with the reason "version".
"""

from __future__ import annotations

from crdtpubsub.wire.assembly import Assemblies
from crdtpubsub.wire.decode import Decoder, advertised_by_stranger, decode
from crdtpubsub.wire.encode import Encoder, chunk, frame
from crdtpubsub.wire.errors import FrameError, Reason
from crdtpubsub.wire.header import HEADER_BYTES, WIRE_VERSION, cluster_tag, peek
from crdtpubsub.wire.kind import Kind
from crdtpubsub.wire.limits import (
    CHUNK,
    ENDPOINT_BYTES_MAX,
    FRAME_BYTES_MAX,
    HEADER_TEXT_BYTES_MAX,
    HEADERS_MAX,
    META_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    RECORD_BYTES_MAX,
    RECORDS_MAX,
    SCOPES_MAX,
    SEQ_MAX,
)

__all__ = [
    "CHUNK",
    "ENDPOINT_BYTES_MAX",
    "FRAME_BYTES_MAX",
    "HEADERS_MAX",
    "HEADER_BYTES",
    "HEADER_TEXT_BYTES_MAX",
    "META_BYTES_MAX",
    "PAYLOAD_BYTES_MAX",
    "RECORDS_MAX",
    "RECORD_BYTES_MAX",
    "SCOPES_MAX",
    "SEQ_MAX",
    "WIRE_VERSION",
    "Assemblies",
    "Decoder",
    "Encoder",
    "FrameError",
    "Kind",
    "Reason",
    "advertised_by_stranger",
    "chunk",
    "cluster_tag",
    "decode",
    "frame",
    "peek",
]
