"""Encoding of records, without validation. `__init__.py` describes the format.

The caller must respect `limits.py`, or peers reject the frame.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final

from crdtpubsub._protocol.wire.batch import BATCH_TAG, packed_batch
from crdtpubsub._protocol.wire.envelope import pack_fields
from crdtpubsub._protocol.wire.messages import MESSAGE, Batch, Chunk, Record, Row

_CHUNK_HEAD: Final = Struct(">BBBIBIBIBI")
"""A CHUNK record up to its data: an array of 5, the tag, three u32, and the header of a bin."""
_CHUNK_TAG: Final = Chunk.__struct_config__.tag

_COPIED_BYTES_MIN: Final = 1024

# The type bytes of msgpack.
_ARRAY_OF_5: Final = 0x95
_U32: Final = 0xCE
_BIN_32: Final = 0xC6


def encode_record(record: Record) -> bytes:
    """Encode `record`. Any number of frames can share the result."""
    return _pack_record(packed_batch(record) if type(record) is Batch else record)


def encode_row(row: Row) -> bytes:
    """Encode a batch of one message, without the cost of constructing a `PackedBatch`."""
    envelope, payload, headers, number, value = row
    is_plain = envelope.kind == MESSAGE  # a plain message has no number and no value
    return _pack_record(
        (
            BATCH_TAG,
            (envelope.packed,),
            (payload,),
            (headers,) if headers else (),
            () if is_plain else (number,),
            () if is_plain else (value,),
            (),  # the column `after`: no membership changes to merge first
        )
    )


def _pack_record(fields: object) -> bytes:
    """msgspec's result keeps up to half of its size as spare memory, so a long one is copied."""
    packed = pack_fields(fields)
    return packed if len(packed) < _COPIED_BYTES_MIN else bytes(memoryview(packed))


def frame(header_bytes: bytes, records: Sequence[bytes]) -> bytes:
    """Join a header and at most `RECORDS_MAX` encoded records into a frame."""
    n = len(records)
    if n < 16:  # msgpack's fixarray
        array_header = (0x90 | n).to_bytes(1, "big")
    elif n < 65_536:  # array 16
        array_header = b"\xdc" + n.to_bytes(2, "big")
    else:  # array 32
        array_header = b"\xdd" + n.to_bytes(4, "big")
    return b"".join((header_bytes, array_header, *records))


def chunk(number: int, size: int, at: int, data: bytes | memoryview) -> bytes:
    """Encode a `Chunk`: `data` is the part at offset `at` of a long record of `size` bytes.

    `number` identifies that record on its link. This function writes the msgpack bytes itself, so
    that `data` is copied only once.
    """
    head = _CHUNK_HEAD.pack(
        _ARRAY_OF_5, _CHUNK_TAG, _U32, number, _U32, size, _U32, at, _BIN_32, len(data)
    )
    return b"".join((head, data))
