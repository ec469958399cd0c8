"""The payload encoding of the other systems: plain msgpack."""

from collections.abc import Callable
from typing import Any

import msgpack  # type: ignore[import-untyped,unused-ignore]


def new_packer() -> Callable[[object], bytes]:
    """Return a reusable packer: a new one for each call costs 3x."""
    packer: Callable[[object], bytes] = msgpack.Packer(autoreset=True, use_bin_type=True).pack
    return packer


pack = new_packer()


def unpack(data: bytes) -> Any:
    return msgpack.unpackb(data, use_list=False)
