"""Encoding of messages, without validation. The package describes the format."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from struct import Struct
from typing import Final

import msgpack  # type: ignore[import-untyped,unused-ignore]

from crdtpubsub.crdt.delta import Delta
from crdtpubsub.names import NodeId
from crdtpubsub.wire.fields import chunked, write_delta, write_exclude
from crdtpubsub.wire.header import pack_header
from crdtpubsub.wire.messages import (
    Addressed,
    Kind,
    Message,
    Publication,
)
from crdtpubsub.wire.records import write_record

_PUBLICATION: Final = int(Kind.PUBLICATION)
_PUBLICATIONS: Final = int(Kind.PUBLICATIONS)
_PICKED: Final = int(Kind.PICKED)
_CHUNK: Final = Struct(">BBBIBIBIBI")  # an array of 5: a small int, three u32, the start of a bin


class Encoder:
    """Encodes messages and headers. Not thread-safe: it reuses one packer.

    The caller must respect `wire/limits.py`, or peers reject the frame.
    """

    __slots__ = ("_pack",)

    def __init__(self) -> None:
        packer = msgpack.Packer(autoreset=True, use_bin_type=True)
        self._pack: Callable[[object], bytes] = packer.pack

    header = staticmethod(pack_header)

    def message(self, message: Message) -> bytes:
        """Encode `message` as a record, which any number of frames can share."""
        return self._pack(write_record(message))

    def publication(
        self,
        scope: str,
        channel: str,
        payload: bytes,
        *,
        sender: str = "",
        headers: Mapping[str, str] | None = None,
        exclude: tuple[NodeId, str] | None = None,
        after: tuple[Delta, ...] = (),
    ) -> bytes:
        """Encode a `Publication` without the cost of constructing one."""
        if after:
            message = Publication(
                scope, channel, payload, sender, dict(headers or {}), exclude, after
            )
            return self.message(message)
        excluded = None if exclude is None else write_exclude(exclude)
        return self._pack((_PUBLICATION, scope, channel, payload, sender, headers or {}, excluded))

    def publications(self, scope: str, channel: str, payloads: Sequence[bytes]) -> bytes:
        """Encode a `Publications` without the cost of constructing one."""
        return self._pack((_PUBLICATIONS, scope, channel, payloads))

    def picked(
        self, message: Addressed, group: str, client: str, after: tuple[Delta, ...] = ()
    ) -> bytes:
        """Encode `message` for one client of a queue group, without the cost of copying it."""
        ahead = chunked([write_delta(delta) for delta in after]) if after else ()
        excluded = None if message.exclude is None else write_exclude(message.exclude)
        to = message.scope, message.channel, client
        content = message.payload, message.headers, excluded
        return self._pack((_PICKED, group, ahead, message.counter, *to, *content))


def frame(header_bytes: bytes, records: Sequence[bytes]) -> bytes:
    """Join a header and at most `RECORDS_MAX` encoded records into a frame."""
    n = len(records)
    if n < 16:
        array_header = (0x90 | n).to_bytes(1, "big")
    elif n < 65_536:
        array_header = b"\xdc" + n.to_bytes(2, "big")
    else:
        array_header = b"\xdd" + n.to_bytes(4, "big")
    return b"".join((header_bytes, array_header, *records))


def chunk(number: int, size: int, at: int, data: bytes | memoryview) -> bytes:
    """Encode a `Chunk`. Bypassing the packer copies `data` only once."""
    head = _CHUNK.pack(0x95, int(Kind.CHUNK), 0xCE, number, 0xCE, size, 0xCE, at, 0xC6, len(data))
    return b"".join((head, data))
