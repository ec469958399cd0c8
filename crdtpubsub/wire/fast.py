"""Fast path for decoding a series of frames that hold one publication each."""

from __future__ import annotations

from struct import Struct
from typing import Final

from crdtpubsub import fast
from crdtpubsub.wire.header import HEADER_BYTES
from crdtpubsub.wire.messages import Frame, Header, Publications

__all__ = ["PrefixCache"]

_POSITION: Final = Struct(">QQ")
"""`seq` and `published`, the last header fields. The others are constant on a link."""
_POSITION_OFFSET: Final = HEADER_BYTES - _POSITION.size


class PrefixCache:
    """Caches the prefix of the last single-publication frame on each link.

    A frame with the same prefix needs no second validation. It decodes to the same result as on the
    normal path of `Decoder`, at a quarter of the cost.
    """

    LINKS_MAX: Final = 1024

    __slots__ = ("_prefixes",)

    def __init__(self) -> None:
        self._prefixes: dict[bytes, tuple[Header, bytes, Publications]] = {}

    def read(self, data: bytes) -> Frame | None:
        """Decode `data` if only its position and payload differ from the cached frame."""
        if (cached := self._prefixes.get(data[:_POSITION_OFFSET])) is None:
            return None
        header, prefix, message = cached
        if not data.startswith(prefix, HEADER_BYTES):
            return None
        payload = _trailing_bin(data, HEADER_BYTES + len(prefix))
        if payload is None:
            return None
        seq, published = _POSITION.unpack_from(data, _POSITION_OFFSET)
        header = Header(header.cluster, header.sender, header.to, header.link, seq, published)
        return Frame(header, (Publications(message.scope, message.channel, (payload,)),))

    def learn(self, data: bytes, frame: Frame) -> None:
        """Cache the prefix of `data` if `frame`, its decoded form, is a single publication."""
        message = frame.messages[0] if len(frame.messages) == 1 else None
        if type(message) is not Publications or len(message.payloads) != 1 or not fast.enabled:
            return
        at = len(data) - len(message.payloads[0]) - (2 if len(message.payloads[0]) < 256 else 3)
        if _trailing_bin(data, at) is None:
            return  # the payload is long, or its length is not in the shortest encoding
        if len(self._prefixes) >= self.LINKS_MAX:
            self._prefixes.clear()
        self._prefixes[data[:_POSITION_OFFSET]] = frame.header, data[HEADER_BYTES:at], message


def _trailing_bin(data: bytes, at: int) -> bytes | None:
    """Return the bin 8 or bin 16 at offset `at`, if it ends exactly where `data` ends."""
    size = len(data) - at
    if size > 1 and data[at] == 0xC4 and data[at + 1] == size - 2:
        return data[at + 2 :]
    if size > 2 and data[at] == 0xC5 and data[at + 1] << 8 | data[at + 2] == size - 3:
        return data[at + 3 :]
    return None
