"""The fixed header of every frame: wire version, cluster, sender, receiver and position."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from struct import Struct
from typing import Final

from crdtpubsub.names import NodeId
from crdtpubsub.wire.errors import FrameError, opaque, refuse
from crdtpubsub.wire.limits import FRAME_BYTES_MAX
from crdtpubsub.wire.messages import RESUMES, Header

WIRE_VERSION: Final = 1

_MAGIC: Final = b"\xc5p"
_HEADER: Final = Struct(">2sBB8s16s16sIQQ")
HEADER_BYTES: Final = _HEADER.size
NOBODY: Final = bytes(16)
SEQ_BITS: Final = 40
"""In a frame with flags, `seq` has this many bits of its field, and `sent_cs` the higher ones."""
SEQ_MASK: Final = (1 << SEQ_BITS) - 1


node_id_of: Final[Callable[[bytes], NodeId]] = bytes.hex  # type: ignore[assignment]
"""Convert 16 bytes to a node id. Calling `NodeId` as well would double the cost."""


def cluster_tag(name: str) -> bytes:
    """Return the 8 bytes that identify a cluster in its frames. The tag is not a secret."""
    return blake2b(name.encode(), digest_size=8, person=b"crdtps-cluster").digest()


def pack_header(header: Header) -> bytes:
    """Encode `header` as `HEADER_BYTES` bytes."""
    return _HEADER.pack(
        _MAGIC,
        WIRE_VERSION,
        header.flags,
        header.cluster,
        bytes.fromhex(header.sender),
        bytes.fromhex(header.to),
        header.link,
        header.sent_cs << SEQ_BITS | header.seq,
        header.published,
    )


def peek(data: bytes | memoryview) -> Header:
    """Decode only the header, for cheap checks. The caller compares the cluster tag.

    Raises:
        FrameError: `data` is not a frame of this wire version, or exceeds `FRAME_BYTES_MAX`.
    """
    try:
        return unpack_header(data)
    except FrameError:
        raise
    except Exception as error:  # noqa: BLE001 - untrusted input must raise only FrameError
        raise opaque("header", error) from None


def unpack_header(data: bytes | memoryview) -> Header:
    """Decode the header. Unlike `peek`, let errors from `Struct` propagate."""
    size = len(data)
    if size < HEADER_BYTES:
        refuse(f"a frame of {size} bytes is too short for its header", reason="header")
    if size > FRAME_BYTES_MAX:
        refuse(f"a frame has at most {FRAME_BYTES_MAX} bytes, got {size}", reason="header")
    magic, version, flags, cluster, sender, to, link, seq, published = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        refuse("the data is not a frame of crdtpubsub: wrong magic bytes", reason="header")
    if version != WIRE_VERSION:
        refuse(f"wire version must be {WIRE_VERSION}, got {version}", reason="version")
    if flags and not flags & RESUMES:
        refuse(f"unknown flags {flags:#x}", reason="header")
    if sender == NOBODY:
        refuse("the frame has no sender", reason="header")
    sent_cs, seq = (seq >> SEQ_BITS, seq & SEQ_MASK) if flags else (0, seq)
    return Header(cluster, node_id_of(sender), node_id_of(to), link, seq, published, flags, sent_cs)
