"""The start of a HELLO, which is the same in all wire versions, so any node can name any other.

    the header, as in `header.py`
    [[1, [node, name, endpoint, ...], ...], ...]

A version may append items to each of these arrays, and may change how `node` is encoded.
"""

from typing import Final

import msgpack
import msgspec

from crdtpubsub._protocol.wire.fields import check_endpoint, check_name
from crdtpubsub._protocol.wire.header import HEADER_BYTES, read_version_and_sender
from crdtpubsub._protocol.wire.messages import Introduction

_HELLO: Final = 1
_START_BYTES_MAX: Final = 1024


def read_introduction(frame: bytes) -> Introduction | None:
    """Read a HELLO of any cluster and version. Return None for any other frame."""
    try:
        version, sender = read_version_and_sender(frame)
        body = msgpack.Unpacker(max_buffer_size=_START_BYTES_MAX)
        body.feed(frame[HEADER_BYTES : HEADER_BYTES + _START_BYTES_MAX])
        body.read_array_header()  # of the records
        body.read_array_header()  # of the first one
        if body.unpack() != _HELLO:
            return None
        body.read_array_header()  # of the node info
        body.skip()  # the node id, which the header has too
        name, endpoint = msgspec.convert((body.unpack(), body.unpack()), tuple[str, str])
        check_name("name of a node", name)
        check_endpoint(endpoint)
    except Exception:  # noqa: BLE001 - untrusted input can raise anything
        return None
    return Introduction(version, sender, name, endpoint)
