"""Payload packers: one per thread, or one that uses the node's codec."""

from __future__ import annotations

import threading
from typing import Any, Final, Self

from crdtpubsub.codec import Codec
from crdtpubsub.wire.payload import PayloadPacker, pack

__all__ = ["CodecPacker", "ThreadPacker", "packers_of"]


class ThreadPacker(threading.local):
    """The packer of each thread: making one costs as much as packing."""

    def __init__(self) -> None:
        self.packer = PayloadPacker()


_THREAD_PACKER: Final = ThreadPacker()


class CodecPacker:
    """A thread-safe replacement for `ThreadPacker` on a node with a codec."""

    def __init__(self, codec: Codec) -> None:
        self._default = codec.default

    @property
    def packer(self) -> Self:
        """This object, to match the interface of `ThreadPacker`."""
        return self

    def pack(self, data: Any, limit_bytes: int) -> bytes:
        """See `wire.payload.pack`."""
        return pack(data, limit_bytes, default=self._default)


def packers_of(codec: Codec | None) -> ThreadPacker | CodecPacker:
    """Return the object whose `packer` attribute packs the payloads of a node."""
    return _THREAD_PACKER if codec is None else CodecPacker(codec)
