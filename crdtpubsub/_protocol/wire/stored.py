"""The bytes of a `ChannelMap`. A delta and a whole state have one format: a `Delta` for each owner.

A digest has a second format with the same envelope: an `OwnerDigest` for each owner.

The rule: users store these bytes, so every later release must read them. A change needs a new
version. docs/dev/stored-format.md has the layouts, and tests/crdt/golden has samples.

The formats have no nesting, so decoding needs memory only in proportion to the input.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise
from struct import Struct, pack, unpack
from typing import Final
from zlib import crc32

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.digest import OwnerDigest
from crdtpubsub._crdt.intervals import Ranges
from crdtpubsub._protocol.wire import fields
from crdtpubsub._protocol.wire.errors import FrameError, bad, refuse
from crdtpubsub.errors import PayloadError, PayloadTooLargeError
from crdtpubsub.names import DECLARATION, NodeId, is_name

VERSION: Final = 1
DIGEST_VERSION: Final = 1
STORED_BYTES_MAX: Final = 2**30

_MAGIC: Final = b"CMAP"
_DIGEST_MAGIC: Final = b"CDIG"
_CONTENTS: Final = {_MAGIC: "a delta or state", _DIGEST_MAGIC: "a digest"}
_HEADER: Final = Struct(">B4s")  # the version and the magic
_OWNER: Final = Struct(">16sIII")  # its id, and the sizes of its three fields in bytes
_CHECKSUM: Final = Struct(">I")

_Section = tuple[NodeId, bytes, bytes, bytes]
"""An owner and its three fields. In both formats, the first field has its ranges."""


def encode_deltas(deltas: Iterable[Delta]) -> bytes:
    """Encode deltas of different owners. Each must have ranges, and no extras."""
    by_owner = sorted(deltas, key=lambda delta: delta.owner)
    return _write_sections(VERSION, _MAGIC, map(_write_delta, by_owner))


def decode_deltas(buffer: bytes | bytearray | memoryview) -> list[Delta]:
    """Validate all of `buffer`; raise `PayloadError` or `PayloadTooLargeError` if that fails."""
    try:
        return [_read_delta(*section) for section in _read_sections(buffer, VERSION, _MAGIC)]
    except FrameError as error:
        raise PayloadError(f"data is no valid delta or state of a ChannelMap: {error}") from None


def check_deltas(data: bytes) -> None:
    """Raise `PayloadError` unless the version and the checksum are right. This decodes nothing."""
    try:
        _check_envelope(data, VERSION, _MAGIC)
    except FrameError as error:
        raise PayloadError(str(error)) from None


def encode_digest(digests: Iterable[OwnerDigest]) -> bytes:
    """Encode the digests of different owners. Each must have seen ranges."""
    by_owner = sorted(digests, key=lambda digest: digest.owner)
    return _write_sections(DIGEST_VERSION, _DIGEST_MAGIC, map(_write_digest, by_owner))


def decode_digest(buffer: bytes | bytearray | memoryview) -> list[OwnerDigest]:
    """Validate all of `buffer`; raise `PayloadError` or `PayloadTooLargeError` if that fails."""
    try:
        sections = _read_sections(buffer, DIGEST_VERSION, _DIGEST_MAGIC)
        return [_read_digest(*section) for section in sections]
    except FrameError as error:
        raise PayloadError(f"digest is no valid digest of a ChannelMap: {error}") from None


# ---------------------------------------------------------------- what both formats share


def _write_sections(version: int, magic: bytes, sections: Iterable[_Section]) -> bytes:
    parts = [_HEADER.pack(version, magic)]
    size_bytes = _HEADER.size + _CHECKSUM.size
    for owner, *packed in sections:
        sizes = [len(field) for field in packed]
        size_bytes += _OWNER.size + sum(sizes)
        _check_size(size_bytes)
        parts += (_OWNER.pack(bytes.fromhex(owner), *sizes), *packed)
    body = b"".join(parts)
    return body + _CHECKSUM.pack(crc32(body))


def _read_sections(
    buffer: bytes | bytearray | memoryview, version: int, magic: bytes
) -> Iterator[_Section]:
    try:
        size_bytes = memoryview(buffer).nbytes
    except ValueError:
        refuse("it is a memoryview that was released")
    _check_size(size_bytes)
    data = bytes(buffer)
    _check_envelope(data, version, magic)
    previous_owner = b""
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
        first, second, third = [data[start:stop] for start, stop in pairwise(offsets)]
        node = NodeId(owner.hex())
        fields.check_node_id(node)
        if owner <= previous_owner:
            refuse("the ids are not sorted, or not unique")
        previous_owner = owner
        yield node, first, second, third


def _check_size(size_bytes: int) -> None:
    if size_bytes > STORED_BYTES_MAX:
        raise PayloadTooLargeError(
            what="the data of a ChannelMap", size_bytes=size_bytes, limit_bytes=STORED_BYTES_MAX
        )


def _check_envelope(data: bytes, known_version: int, expected_magic: bytes) -> None:
    if len(data) < _HEADER.size + _CHECKSUM.size:
        refuse(f"it has only {len(data)} bytes")
    version, magic = _HEADER.unpack_from(data)
    if magic not in _CONTENTS:
        start = data[: _HEADER.size]
        refuse(f"it begins with {start!r}, not with a version and {expected_magic!r}")
    if magic != expected_magic:
        refuse(f"it is {_CONTENTS[magic]}")
    if version != known_version:
        refuse(
            f"it has format version {version}, and this release reads only version {known_version}"
        )
    (checksum,) = _CHECKSUM.unpack(data[-_CHECKSUM.size :])
    if checksum != crc32(memoryview(data)[: -_CHECKSUM.size]):
        refuse("the checksum is wrong, so bytes were changed, cut off or appended")


def _write_u64s(numbers: tuple[int, ...]) -> bytes:
    return pack(f">{len(numbers)}Q", *numbers)


def _read_u64s(packed: bytes) -> tuple[int, ...]:
    if len(packed) % 8:
        bad("sequence of u64", packed)
    return unpack(f">{len(packed) // 8}Q", packed)


def _read_ranges(packed: bytes) -> Ranges:
    ranges = _read_u64s(packed)
    fields.check_ranges(ranges)
    if not ranges:
        refuse("a section has no ranges")
    return ranges


# ---------------------------------------------------------------- the section of a digest


def _write_digest(digest: OwnerDigest) -> _Section:
    seen, ends, sums = map(_write_u64s, (digest.seen, digest.ends, digest.sums))
    return digest.owner, seen, ends, sums


def _read_digest(owner: NodeId, ranges: bytes, packed_ends: bytes, sums: bytes) -> OwnerDigest:
    if len(packed_ends) != len(sums):
        refuse("the checksums do not match the segments")
    ends = _read_u64s(packed_ends)
    if any(end <= start for start, end in pairwise((0, *ends))):
        refuse("the segments are not sorted, or one is empty")
    return OwnerDigest(owner, _read_ranges(ranges), ends, _read_u64s(sums))


# ---------------------------------------------------------------- the section of a delta


def _write_delta(delta: Delta) -> _Section:
    ranges = _write_u64s(delta.ranges)
    seqs = _write_u64s(tuple(delta.seqs()))
    # A name has no control characters, so those can separate names.
    lines = ["\t".join([channel, *clients]) for channel, clients in delta.entries.items()]
    return delta.owner, ranges, seqs, "\n".join(lines).encode()


def _read_delta(owner: NodeId, packed_ranges: bytes, packed_seqs: bytes, names: bytes) -> Delta:
    ranges = _read_ranges(packed_ranges)
    seqs = _read_u64s(packed_seqs)
    if len(set(seqs)) != len(seqs):
        refuse("a sequence number is listed twice")
    fields.check_inside(sorted(seqs), ranges)
    return Delta(owner, ranges, _read_entries(names, seqs))


def _read_entries(names: bytes, seqs: tuple[int, ...]) -> dict[str, dict[str, int]]:
    if names.count(b"\t") != len(seqs) or names.count(b"\n") > len(seqs):
        refuse("the names do not match the sequence numbers")
    try:
        lines = names.decode().split("\n") if names else []
    except UnicodeDecodeError:
        refuse("a name is not UTF-8")
    entries: dict[str, dict[str, int]] = {}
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
