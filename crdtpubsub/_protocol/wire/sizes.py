"""Rejects data that is too large, before anything encodes it.

A list that repeats one object is small in memory, but may take terabytes as msgpack or JSON, and
neither encoder can be stopped halfway. So `measure` looks at the data first, in two steps:

    _Meter       pickles it into a counter, and stops at the limit. Usually the data fits
    check_size   decides otherwise. It counts a lower bound, and visits a repeated container once

Pickle is the one traversal in C that sees every key and length, and can be stopped. A loop in
Python takes more than twice as long, and so does a walk with `map`, level by level. But
pickle is slow at objects of other classes, so `measure_few` counts the small ones.

Both steps see every value that is not plain data, so they also reject msgpack's extension types.
"""

from collections.abc import Callable, Collection, Iterator
from decimal import Decimal
from pickle import Pickler
from typing import Any, Final, NamedTuple

import msgpack  # type: ignore[import-untyped,unused-ignore]

from crdtpubsub.errors import PayloadError, PayloadTooLargeError

FieldsOf = Callable[[Any], Collection[object]]
"""Returns the values that a codec sends for an object that is not plain data."""

NESTED_MAX: Final = 1024  # msgpack's stack; no more arrays can be open at a time
TOO_DEEP: Final = f"it is nested more than {NESTED_MAX} levels deep, or contains itself"
PLAIN_DATA: Final = "use None, bool, int, float, str, bytes, and lists and dicts of these"
_EXTENSIONS: Final = (msgpack.ExtType, msgpack.Timestamp)
_MAPS: Final = (dict, frozendict)
_CONTAINERS: Final = (*_MAPS, list, tuple)
_PACKABLE: Final = (*_CONTAINERS, str, bytes, bytearray, memoryview, msgpack.Timestamp)
_FIXED_SIZE: Final = frozenset({type(None), bool, float})
_FEW_ITEMS: Final = 200
_ITEM_BYTES: Final = 9  # the most that msgpack takes for a number, or for a header
_FLOAT_BYTES_MIN: Final = 3  # "1.5" in JSON
_REMEMBERED_BYTES: Final = 64
"""`check_size` counts a smaller container each time. Remembering all would take too much memory."""


class _Counter:
    """A file that only counts. The pickler writes every 64 KiB, and a long string at once."""

    __slots__ = ("left_bytes",)
    left_bytes: int

    def write(self, data: bytes) -> None:
        self.left_bytes -= len(data)
        if self.left_bytes < 0:
            raise OverflowError


class _Meter(Pickler):
    """Measures data as a pickle, which is thrown away. No object is asked to pickle itself."""

    __slots__ = ("counter", "fields_of")

    def __init__(self) -> None:
        self.counter = _Counter()
        self.fields_of: FieldsOf | None = None
        super().__init__(self.counter, protocol=5)
        self.fast = True  # no memo, so a repeated object counts each time

    def reducer_override(self, value: Any) -> Any:
        """Replace a value of another type with plain data of its size."""
        if value is list:  # the function that the result names
            return NotImplemented
        items: Collection[object] = ()
        if (size_bytes := measure_few(value, self.fields_of)) is None:
            size_bytes, items = _contents(value, self.fields_of)
            size_bytes += _FEW_ITEMS * _ITEM_BYTES  # each link of a long chain repeats that attempt
        # A container that contains itself is copied again and again before any item is written.
        self.counter.left_bytes -= size_bytes + len(items)
        if self.counter.left_bytes < 0:
            raise OverflowError
        return list, tuple(_iterate(items))


_idle_meters: Final[list[_Meter]] = []
"""A meter in use is not in this pool, so threads and signal handlers share none."""


def measure(
    data: object,
    limit_bytes: int,
    what: str,
    fields_of: FieldsOf | None = None,
    *,
    is_likely_few: bool = False,
) -> int:
    """Return a rough size of `data`. If it returns, encoding takes a few `limit_bytes` at most.

    `is_likely_few` says that `data` usually has few items, even if it is a dict or a list.

    Raises:
        PayloadError, PayloadTooLargeError: see `check_size`.
    """
    cls = type(data)
    # The meter would copy a long string, and is slow at a single object.
    tries_few = is_likely_few or (cls is not dict and cls is not list)
    if tries_few and (few_bytes := measure_few(data, fields_of)):
        if few_bytes <= limit_bytes:
            return few_bytes
        return check_size(data, limit_bytes, what, fields_of)
    try:
        meter = _idle_meters.pop()
    except IndexError:
        meter = _Meter()
    meter.fields_of = fields_of
    counter = meter.counter
    counter.left_bytes = limit_bytes
    try:
        meter.dump(data)
    except Exception:  # noqa: BLE001, S110  (too large or too deep; the meter is not reusable)
        pass
    else:
        size_bytes = limit_bytes - counter.left_bytes
        _idle_meters.append(meter)
        return size_bytes
    return check_size(data, limit_bytes, what, fields_of)


def measure_few(data: object, fields_of: FieldsOf | None = None) -> int | None:
    """Return a rough size of `data`, or None if it has more than a few hundred items in all."""
    size_bytes = 0
    found: list[Any] = [data]
    for item in found:  # the list grows meanwhile
        cls = type(item)
        if cls is str:
            size_bytes += len(item)
        elif cls is int:
            size_bytes += item.bit_length() // 8
        elif cls is Decimal:
            size_bytes += item.__sizeof__()  # it grows with the digits
        elif cls not in _FIXED_SIZE:
            items = item
            if cls is not dict and cls is not list:
                item_bytes, items = _contents(item, fields_of)
                size_bytes += item_bytes
            if len(found) + len(items) > _FEW_ITEMS:
                return None
            found += items
            if isinstance(items, _MAPS):
                found += items.values()
    return size_bytes + _ITEM_BYTES * len(found)


class _Open(NamedTuple):
    """A container that `check_size` is counting."""

    container: object
    start_bytes: int
    rest: Iterator[Any]


def check_size(data: object, limit_bytes: int, what: str, fields_of: FieldsOf | None = None) -> int:
    """Return a lower bound on the size of `data` as msgpack or JSON.

    Raises:
        PayloadError: `data` is nested too deeply, or contains itself.
        PayloadTooLargeError: the bound exceeds `limit_bytes`. `what` names the data in the message.
    """
    size_bytes = 0
    sizes: dict[int, int] = {}  # of the finished containers, by id
    finished: list[object] = []  # keeps them alive, so that no other object gets such an id
    path = {0: _Open(None, 0, iter((data,)))}  # by id, the innermost last
    while path and size_bytes <= limit_bytes:
        innermost = next(reversed(path))
        container, start_bytes, rest = path[innermost]
        for item in rest:
            cls = type(item)
            if cls is str or cls is bytes:
                size_bytes += len(item)
            elif cls is int:
                size_bytes += item.bit_length() // 8
            elif cls is float:
                size_bytes += _FLOAT_BYTES_MIN
            elif id(item) in sizes:
                size_bytes += sizes[id(item)]
            elif id(item) in path or len(path) > NESTED_MAX + 2:  # msgpack decides at the boundary
                raise PayloadError(f"cannot pack {type(data).__name__}: {TOO_DEEP}")
            else:
                item_bytes, items = _contents(item, fields_of)
                size_bytes += item_bytes
                if items:
                    path[id(item)] = _Open(item, size_bytes, _iterate(items))
                    size_bytes += len(items)
                    break
        else:
            del path[innermost]
            if size_bytes - start_bytes >= _REMEMBERED_BYTES:
                sizes[innermost] = size_bytes - start_bytes
                finished.append(container)
    if size_bytes > limit_bytes:
        raise PayloadTooLargeError(
            what=what, size_bytes=size_bytes, limit_bytes=limit_bytes, is_lower_bound=True
        )
    return size_bytes


def _contents(value: Any, fields_of: FieldsOf | None) -> tuple[int, Collection[object]]:
    """Return the length of `value` if it is a string or buffer, and its items if it has any."""
    cls = type(value)  # `isinstance` would evaluate a lazy proxy
    if not issubclass(cls, _PACKABLE):
        return 0, () if fields_of is None else fields_of(value)
    if issubclass(cls, _EXTENSIONS):
        raise PayloadError(
            f"cannot pack a msgpack.{cls.__name__}, which no subscriber can read; {PLAIN_DATA}"
        )
    if issubclass(cls, _CONTAINERS):
        return 0, value
    return _view_bytes(value) if cls is memoryview else len(value), ()


def _iterate(items: Collection[object]) -> Iterator[object]:
    if isinstance(items, _MAPS):  # a copy, because another thread may change it meanwhile
        return iter((*items, *items.values()))
    return iter(items)


def _view_bytes(view: memoryview) -> int:
    try:
        return view.nbytes
    except ValueError:  # the view was released; packing reports that
        return 0
