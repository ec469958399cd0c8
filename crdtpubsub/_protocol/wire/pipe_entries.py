"""The bytes in a pipe between two nodes of one host: entries, each a header and one record."""

from struct import Struct
from typing import Final

import msgspec

from crdtpubsub._protocol.wire.errors import opaque, refuse
from crdtpubsub._protocol.wire.messages import WIRE_VERSION, Deltas, PipedPush, PipeProbe
from crdtpubsub._protocol.wire.rules import check_record

NO_FRAMES: Final = (0, 0)

_HEADER: Final = Struct(">BH??QQQ")
"""The wire version, the size of the record, and the other fields of `PipedPush`."""

RECORD_BYTES_MAX: Final = 4096 - _HEADER.size
"""Linux writes 4,096 bytes to a pipe whole or not at all, so its writers need no lock."""

_decode: Final = msgspec.msgpack.Decoder[Deltas | PipeProbe](Deltas | PipeProbe).decode


def encode_entry(
    record: bytes,
    is_copy: bool = False,
    follows_round: bool = False,
    first_new_seq: int = 0,
    position: tuple[int, int] = NO_FRAMES,
) -> bytes:
    header = _HEADER.pack(
        WIRE_VERSION, len(record), is_copy, follows_round, first_new_seq, *position
    )
    return header + record


def decode_entries(data: bytes) -> list[PipedPush | PipeProbe]:
    """Decode and validate all that was in a pipe, or raise `FrameError`."""
    entries: list[PipedPush | PipeProbe] = []
    end = 0
    while end < len(data):
        start = end + _HEADER.size
        if start > len(data):
            refuse("an entry is too short for its header", reason="header")
        version, size, *fields = _HEADER.unpack_from(data, end)
        if version != WIRE_VERSION:
            refuse(f"an entry must have version {WIRE_VERSION}, got {version}", reason="version")
        end = start + size
        if size > RECORD_BYTES_MAX or end > len(data):
            refuse(f"an entry claims {size} bytes", reason="header")
        record = _decode_record(data[start:end])
        if type(record) is Deltas and len(record.deltas) == 1 and record.deltas[0].ranges:
            entries.append(PipedPush(record, *fields))
        elif type(record) is PipeProbe:
            entries.append(record)
        else:
            refuse("an entry must have one delta, or a probe")
    return entries


def _decode_record(data: bytes) -> Deltas | PipeProbe:
    try:
        record = _decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # This runs in a caller's thread, so the error of a signal handler must pass.
        raise opaque("record", error) from None
    check_record(record)
    return record
