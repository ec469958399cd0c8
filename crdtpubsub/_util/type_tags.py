"""The type tags of `Codec.standard`, as far as the wire knows them. It cannot import the codec."""

from typing import Final

TYPE: Final = "$type"
"""The first key of a dict that stands for another type."""
PACKED_TYPE: Final = TYPE.encode()
_SEARCHED_BYTES_MAX: Final = 8192  # searching a blob costs more than unpacking it


class TagReader:
    """An object whose `object_hook` changes only dicts that have the key `TYPE`."""


def has_no_effect(object_hook: object, payload: bytes) -> bool:
    """Return True if it is cheap to see that `object_hook` would change no dict in `payload`."""
    return (
        len(payload) <= _SEARCHED_BYTES_MAX
        and (PACKED_TYPE[0] not in payload or PACKED_TYPE not in payload)  # one byte is faster
        and isinstance(getattr(object_hook, "__self__", None), TagReader)  # a bound method
    )
