"""The start of a HELLO, which is the same in all wire versions, so any node can name any other.

    the header, as in `header.py`
    [[1, [node, name, endpoint, ...], ...], ...]

A version may append items to each of these arrays, and may change how `node` is encoded.
"""

from __future__ import annotations

from typing import Final

import msgspec

from crdtpubsub._protocol.wire.fields import check_endpoint, check_name
from crdtpubsub._protocol.wire.header import HEADER_BYTES, read_version_and_sender
from crdtpubsub._protocol.wire.messages import Introduction


class _InfoStart(msgspec.Struct, array_like=True):
    node: msgspec.Raw
    name: str
    endpoint: str


class _HelloStart(msgspec.Struct, array_like=True, tag=1):
    info: _InfoStart


class _BodyStart(msgspec.Struct, array_like=True):
    hello: _HelloStart


_decode_start: Final = msgspec.msgpack.Decoder(_BodyStart).decode


def read_introduction(frame: bytes) -> Introduction | None:
    """Read a HELLO of any cluster and version. Return None for any other frame."""
    try:
        version, sender = read_version_and_sender(frame)
        info = _decode_start(memoryview(frame)[HEADER_BYTES:]).hello.info
        check_name("name of a node", info.name)
        check_endpoint(info.endpoint)
    except Exception:  # noqa: BLE001 - untrusted input can raise anything
        return None
    return Introduction(version, sender, info.name, info.endpoint)
