"""The bytes of a `ChannelMap`. A delta and a whole state have one format: a `Delta` for each owner.

The rule: users store these bytes, so every later release must read them. A change needs a new
`VERSION`. docs/dev/stored-format.md has the layout, and tests/crdt/golden has samples.

The format has no nesting, so decoding needs memory only in proportion to the input.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate, pairwise
from struct import Struct
from typing import Final
from zlib import crc32

from crdtpubsub.crdt.delta import Delta
from crdtpubsub.errors import PayloadError, PayloadTooLargeError
from crdtpubsub.names import DECLARATION, is_name
from crdtpubsub.wire import fields
from crdtpubsub.wire.errors import FrameError, bad, refuse

VERSION: Final = 1
STORED_BYTES_MAX: Final = 2**30

_MAGIC: Final = b"CMAP"
_HEADER: Final = Struct(">B4s")  # the version and the magic
_OWNER: Final = Struct(">16sIII")  # its id, and the sizes of its ranges, seqs and names in bytes
_CHECKSUM: Final = Struct(">I")


def encode_deltas(deltas: Iterable[Delta]) -> bytes:
    """Encode deltas of different owners. Each must have ranges, and no extras."""
    parts = [_HEADER.pack(VERSION, _MAGIC)]
    size_bytes = _HEADER.size + _CHECKSUM.size
    for delta in sorted(deltas, key=lambda delta: delta.owner):
        ranges = fields.write_u64s(delta.ranges)
        seqs = fields.write_u64s(tuple(delta.seqs()))
        # A name has no control characters, so those can separate names.
        lines = ["\t".join([channel, *clients]) for channel, clients in delta.entries.items()]
        names = "\n".join(lines).encode()
        sizes = (len(ranges), len(seqs), len(names))
        size_bytes += _OWNER.size + sum(sizes)
        _check_size(size_bytes)
        parts += (_OWNER.pack(bytes.fromhex(delta.owner), *sizes), ranges, seqs, names)
    body = b"".join(parts)
    return body + _CHECKSUM.pack(crc32(body))


def decode_deltas(buffer: bytes | bytearray | memoryview) -> list[Delta]:
    """Validate all of `buffer`; raise `PayloadError` or `PayloadTooLargeError` if that fails."""
    _check_size(memoryview(buffer).nbytes)
    data = bytes(buffer)
    try:
        _check_envelope(data)
        return _read_owners(data)
    except FrameError as error:
        raise PayloadError(f"data is no valid delta or state of a ChannelMap: {error}") from None


def _check_size(size_bytes: int) -> None:
    if size_bytes > STORED_BYTES_MAX:
        raise PayloadTooLargeError(
            what="the data of a ChannelMap", size_bytes=size_bytes, limit_bytes=STORED_BYTES_MAX
        )


def _check_envelope(data: bytes) -> None:
    if len(data) < _HEADER.size + _CHECKSUM.size:
        refuse(f"it has only {len(data)} bytes")
    version, magic = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        refuse(f"it begins with {data[: _HEADER.size]!r}, not with a version and {_MAGIC!r}")
    if version != VERSION:
        refuse(f"it has format version {version}, and this release reads only version {VERSION}")
    (checksum,) = _CHECKSUM.unpack(data[-_CHECKSUM.size :])
    if checksum != crc32(memoryview(data)[: -_CHECKSUM.size]):
        refuse("the checksum is wrong, so bytes were changed, cut off or appended")


def _read_owners(data: bytes) -> list[Delta]:
    deltas: list[Delta] = []
    at = _HEADER.size
    end = len(data) - _CHECKSUM.size
    while at < end:
        if at + _OWNER.size > end:
            refuse("the header of a section is incomplete")
        owner, *sizes = _OWNER.unpack_from(data, at)
        offsets = list(accumulate(sizes, initial=at + _OWNER.size))
        at = offsets[-1]
        if at > end:
            refuse("a section is longer than the data")
        ranges, seqs, names = [data[start:stop] for start, stop in pairwise(offsets)]
        delta = _read_owner(owner, ranges, seqs, names)
        if deltas and delta.owner <= deltas[-1].owner:
            refuse("the ids are not sorted, or not unique")
        deltas.append(delta)
    return deltas


def _read_owner(owner: bytes, packed_ranges: bytes, packed_seqs: bytes, names: bytes) -> Delta:
    ranges = fields.ranges(packed_ranges)
    if not ranges:
        refuse("a section has no ranges")
    seqs = fields.u64s(packed_seqs)
    if len(set(seqs)) != len(seqs):
        refuse("a sequence number is listed twice")
    fields.check_inside(sorted(seqs), ranges)
    return Delta(fields.node_id(owner), ranges, _read_entries(names, seqs))


def _read_entries(names: bytes, seqs: tuple[int, ...]) -> fields.Entries:
    if names.count(b"\t") != len(seqs) or names.count(b"\n") > len(seqs):
        refuse("the names do not match the sequence numbers")
    try:
        lines = names.decode().split("\n") if names else []
    except UnicodeDecodeError:
        refuse("a name is not UTF-8")
    entries: fields.Entries = {}
    remaining_seqs = iter(seqs)
    for line in lines:
        channel, *clients = line.split("\t")
        if not is_name(channel):
            bad("channel", channel)
        if channel in entries or not clients:
            refuse("a channel is listed twice, or without entries")
        for client in clients:
            if client != DECLARATION and not is_name(client):
                bad("client id", client)
        entries[channel] = dict(zip(clients, remaining_seqs, strict=False))
        if len(entries[channel]) != len(clients):
            refuse("a client is listed twice in a channel")
    return entries
