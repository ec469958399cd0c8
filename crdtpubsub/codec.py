"""Types of the user's own in messages and metadata: `Codec`, for `Node(codec=...)`.

A codec turns values into plain data before they are packed, and back after they were unpacked. So
nothing changes on the wire, and nodes with and without one understand each other.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from importlib import import_module
from typing import Any, Final, NamedTuple
from uuid import UUID

from crdtpubsub.errors import ConfigError, short_repr

__all__ = ["Codec"]

TYPE: Final = "$type"
"""The key that tells what a map stands for."""


def _refuse(value: Any) -> Any:
    raise TypeError(f"the codec of this node has no plain data for {type(value).__name__}")


def _keep(table: dict[Any, Any]) -> Any:
    return table


@dataclass(frozen=True, slots=True)
class Codec:
    """Convert types that are not plain data: `Node(codec=Codec(default, object_hook))`.

    The two functions work like the arguments of the same names in the module `json`. They convert
    the data of messages, and metadata, in the thread that publishes, or that reads `Message.data`
    or `Member.meta`. Only plain data is sent: a node without a codec, also one of an earlier
    release, gets the result of `default`.

    Attributes:
        default: a function that gets each value that is not plain data, and returns plain data to
            send in its place. It raises `TypeError` for types that it does not know. It is not
            called for the keys of a dict.
        object_hook: a function that gets each dict that arrived, the innermost first, and returns
            the value that replaces it, or the same dict.
    """

    default: Callable[[Any], Any] = _refuse
    object_hook: Callable[[dict[Any, Any]], Any] = _keep

    def __post_init__(self) -> None:
        for name in ("default", "object_hook"):
            if not callable(function := getattr(self, name)):
                raise ConfigError(f"{name} must be a function, got {short_repr(function)}")

    @staticmethod
    def standard(*types: type) -> Codec:
        """Return a codec for datetime, Decimal, UUID, Enum, dataclasses and numpy.

        It also converts date, time and timedelta. A value is sent as a dict with the key `$type`,
        such as `{"$type": "UUID", "value": "6ba7..."}`, and a dataclass with its fields as further
        keys. A numpy array arrives read-only, and a numpy number as a Python number. An `IntEnum`
        or `StrEnum` is plain data, and arrives as its value.

        Args:
            types: the dataclasses and enums that this node creates from received data. All others
                arrive as dicts, so that peers cannot choose the objects that a node creates. The
                types of the fields are not checked.

        Raises:
            ConfigError: an item of `types` is not a dataclass or an enum, or two have the same
                name.
        """
        for cls in types:
            unchecked: object = cls
            if not isinstance(unchecked, type) or not (
                is_dataclass(unchecked) or issubclass(unchecked, Enum)
            ):
                raise ConfigError(f"types must be dataclasses and enums, got {short_repr(cls)}")
        return _standard(types)


@cache
def _standard(types: tuple[type, ...]) -> Codec:
    """The same object for the same types: `Node.shared` compares its options."""
    functions = _Standard(types)
    return Codec(functions.default, functions.object_hook)


class _Plain(NamedTuple):
    """How values of a type are written as plain data, and read."""

    write: Callable[[Any], Any]
    read: Callable[[Any], Any]


_PLAIN: Final[Mapping[type, _Plain]] = {
    datetime: _Plain(datetime.isoformat, datetime.fromisoformat),  # first: it is a date, too
    date: _Plain(date.isoformat, date.fromisoformat),
    time: _Plain(time.isoformat, time.fromisoformat),
    timedelta: _Plain(lambda it: [it.days, it.seconds, it.microseconds], lambda it: timedelta(*it)),
    Decimal: _Plain(str, Decimal),
    UUID: _Plain(str, UUID),
}
_ARRAY: Final = "ndarray"
_READERS: Final = {cls.__name__: plain.read for cls, plain in _PLAIN.items()}


class _Standard:
    """The functions of `Codec.standard`. A class, so that they can be pickled."""

    def __init__(self, types: tuple[type, ...]) -> None:
        self._types: dict[str, type] = {}
        for cls in types:
            if self._types.setdefault(_name(cls), cls) is not cls:
                raise ConfigError(f"types must have different names, got two {_name(cls)!r}")

    def default(self, value: Any) -> Any:
        """Convert `value` to plain data."""
        for cls, plain in _PLAIN.items():
            if isinstance(value, cls):
                return {TYPE: cls.__name__, "value": plain.write(value)}
        if isinstance(value, Enum):
            return {TYPE: _name(type(value)), "value": value.value}
        if is_dataclass(value) and not isinstance(value, type):
            names = [field.name for field in fields(value) if field.init]
            return {TYPE: _name(type(value)), **{name: getattr(value, name) for name in names}}
        return _write_numpy(value)

    def object_hook(self, table: dict[Any, Any]) -> Any:
        """Decode a tagged map; return the map unchanged if its type is unknown."""
        name = table.get(TYPE)
        if not isinstance(name, str):
            return table
        if (read := _READERS.get(name)) is not None:
            return read(table["value"])
        if name == _ARRAY:
            return _read_array(table)
        if (cls := self._types.get(name)) is None:
            return table
        if issubclass(cls, Enum):
            return cls(_as_tuple(table["value"]))
        # A newer release of the program may have more fields, or fewer.
        known = [field.name for field in fields(cls) if field.init]  # type: ignore[arg-type]
        return cls(**{name: table[name] for name in known if name in table})


def _as_tuple(value: Any) -> Any:
    """Turn lists back into tuples, which can be enum values."""
    return tuple(map(_as_tuple, value)) if isinstance(value, list) else value


def _name(cls: type) -> str:
    """Return the `$type` tag of a class."""
    name = cls.__qualname__.rpartition("<locals>.")[2]
    if name in _READERS or name == _ARRAY:
        raise ConfigError(f"a type must have a name that is not taken, got {name!r}")
    return name


# ---------------------------------------------------------------- numpy, if it is there

_KINDS: Final = "biufcSUmM"
"""The kinds of numpy's types whose bytes say everything: numbers, texts and times."""


def _write_numpy(value: Any) -> Any:
    numpy: Any = sys.modules.get("numpy")  # already imported if `value` is a numpy object
    if numpy is not None and isinstance(value, numpy.ndarray) and value.dtype.kind in _KINDS:
        shape, data = list(value.shape), value.tobytes()
        return {TYPE: _ARRAY, "dtype": value.dtype.str, "shape": shape, "data": data}
    if numpy is not None and isinstance(value, numpy.generic) and value.dtype.kind in "biuf":
        return value.item()
    return _refuse(value)


def _read_array(table: dict[Any, Any]) -> Any:
    try:
        numpy = import_module("numpy")
    except ImportError:
        return table
    array = numpy.frombuffer(table["data"], numpy.dtype(table["dtype"]))
    return array.reshape(table["shape"])
