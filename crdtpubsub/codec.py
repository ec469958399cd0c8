"""Custom types in messages and metadata: `Codec`, for `Node(codec=...)`.

A codec turns values into plain data before they are packed, and back after they were unpacked. So
nothing changes on the wire, and nodes with and without one understand each other.
"""

import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from functools import cache, lru_cache, partial, reduce
from importlib import import_module
from operator import getitem
from types import NoneType
from typing import (
    Any,
    Final,
    NamedTuple,
    TypeAliasType,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)
from uuid import UUID

from crdtpubsub._util.type_tags import PACKED_TYPE, TYPE, TagReader
from crdtpubsub.errors import ConfigError, PayloadError, short_repr

__all__ = ["Codec"]

# Most of this file implements `Codec.standard`, which writes a value as a dict with a type tag: see
# `Table`. `_Standard.default` writes such a dict, and `_Standard.object_hook` reads it. Two rules
# cause most of the code:
#
# 1. The publisher rejects a value that would arrive changed. Where that is in doubt, it builds the
#    value as a reader will, and compares (`_write_subclass`, `_rebuild`, `_write_model`).
# 2. The application's own dicts must arrive as dicts, even if they have the key `$type`. `_Escaper`
#    reorders their keys for that.

_TUPLES: Final = "$tuples"
"""msgpack turns tuples into lists. Under this key, a dataclass has the paths to its tuples."""

_ROOT: Final = "$root"
"""The key for a dump of a pydantic model that is not a plain dict of fields, for example a list."""

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_LEAVES: Final = _SCALARS | {datetime, date, time, timedelta, Decimal, UUID}
"""Immutable types that contain no other values, and arrive unchanged."""
_MAPS: Final = (dict, frozendict)  # msgpack packs both alike
_CONTAINERS: Final = (*_MAPS, list, tuple)
_FEW_ITEMS: Final = 8  # a loop over these is faster than `_is_flat`
_ENUM_KEYS: Final = frozenset({TYPE, "value", "name"})

Table = dict[Any, Any]
"""A dict of plain data. `Codec.standard` writes a value as one of these *tagged* tables:

    a built-in type   {"$type": "UUID", "value": "6ba7..."}; each has a `_Form`, at the end
    an enum           {"$type": "Colour", "value": 1}
    a dataclass       {"$type": "Line", "ends": [1, 2], "$tuples": [["ends"]]}
    a pydantic model  {"$type": "User", "name": "Ann"}
    a numpy array     {"$type": "ndarray", "dtype": "<f8", "shape": [2], "data": b"..."}
"""


def _refuse(value: Any) -> Any:
    raise TypeError(f"the codec of this node cannot serialize {type(value).__name__}")


def _keep(table: dict[Any, Any]) -> Any:
    return table


@dataclass(frozen=True, slots=True)
class Codec:
    """Convert types that are not plain data: `Node(codec=Codec(default, object_hook))`.

    The two functions work like the arguments of the same names in the module `json`. They convert
    the data of messages, and metadata, in the thread that publishes, or that reads `Message.data`
    or `Member.meta`. Only plain data is sent: a node without a codec receives the result of
    `default`.

    Attributes:
        default: a function that receives each value that is not plain data, and returns plain data
            to send in its place. It raises `TypeError` for types that it does not know. It is not
            called for the keys of a dict.
        object_hook: a function that receives each dict that arrived, the innermost first, and
            returns the value that replaces it, or the same dict.
    """

    default: Callable[[Any], Any] = _refuse
    object_hook: Callable[[dict[Any, Any]], Any] = _keep

    def __post_init__(self) -> None:
        for name in ("default", "object_hook"):
            if not callable(function := getattr(self, name)):
                raise ConfigError(f"{name} must be a function, got {short_repr(function)}")

    @property
    def _sizer(self) -> _Standard | None:
        """The object with which the packer measures a value before it calls `default`."""
        standard = getattr(self.default, "__self__", None)  # the object of a bound method
        return standard if isinstance(standard, _Standard) else None

    def _escaper(self, packed: bytes, converted: list[Any]) -> _Escaper | None:
        """Return an `_Escaper` if the data must be escaped and packed again; usually None.

        The packer calls this after it has packed the data once. `converted` has what `default`
        returned meanwhile, which explains one `$type` in `packed` for each tagged table. Any
        further `$type` may be in a dict of the application that looks like a tagged table.
        """
        standard = getattr(self.object_hook, "__self__", None)  # the object of a bound method
        if not isinstance(standard, _Standard):  # only `Codec.standard` has tags
            return None
        tags = sum([isinstance(plain, dict) and TYPE in plain for plain in converted])
        has_more = packed.count(PACKED_TYPE) > tags
        return _Escaper(standard.claims, self.default) if has_more else None

    @staticmethod
    def standard(*types: type) -> Codec:
        """Return a codec for datetime, Decimal, UUID, Enum, dataclasses, pydantic models and numpy.

        It also converts date, time and timedelta. A value is sent as a dict whose first key is
        `$type`, such as `{"$type": "UUID", "value": "6ba7..."}`, and a dataclass with its fields as
        further keys, and `$tuples` if they contain tuples. With the exceptions below, a value
        either round-trips unchanged, or the publisher raises `PayloadError`.

        To check that, the publisher calls the constructor of a dataclass in `types` that has a
        `__post_init__` or a field with `init=False`. It rejects a masked numpy array, `pandas.NaT`,
        and a model with a `SecretStr` or a changed private attribute. If only the receiver has this
        codec, avoid the key `$type` in your own dicts.

        A pydantic model is sent as its `model_dump`, and validated by its reader. The publisher
        checks that this gives an equal model. Only the outermost model must be in `types`.

        A subclass of these types arrives as its base class, a `frozendict` as a dict, an `IntEnum`
        or `StrEnum` as its value, a numpy number as a Python number, and a numpy array read-only. A
        time zone other than a `ZoneInfo` arrives as its UTC offset. An `IntEnum` or `StrEnum` in
        `types` is restored in a dataclass's field that is annotated with it, as in `team: Team` or
        `team: Team | None`, unless the reader does not know the value or cannot resolve the
        annotation.

        Args:
            types: the dataclasses, enums and models that this node creates from received data. All
                others arrive as dicts, so that peers cannot choose the objects that a node creates.
                The types of a dataclass's fields are not checked.

        Raises:
            ConfigError: an item of `types` is not a dataclass, an enum or a pydantic model, or two
                have the same name.
        """
        for cls in types:
            unchecked: object = cls
            if not isinstance(unchecked, type) or not (
                is_dataclass(unchecked) or issubclass(unchecked, Enum) or _is_model(unchecked)
            ):
                raise ConfigError(
                    "types must be dataclasses and enums, or pydantic models, "
                    f"got {short_repr(cls)}"
                )
        return _standard(types)


@cache
def _standard(types: tuple[type, ...]) -> Codec:
    """Cached, because `Node.shared` would start another node for a codec that is not equal."""
    functions = _Standard(types)
    return Codec(functions.default, functions.object_hook)


class _Escaper:
    """Keeps the application's own dicts from being decoded as tagged tables.

    A table counts as tagged only if `$type` is its first key. To *escape* a dict is to move that
    key to the end: `{"$type": "UUID", "value": "x"}` becomes `{"value": "x", "$type": "UUID"}`. The
    dict stays equal, so the reader has nothing to undo.
    """

    def __init__(self, claims: Callable[[Table], bool], default: Callable[[Any], Any]) -> None:
        self._claims = claims
        self._default = default

    def default(self, value: Any) -> Any:
        """Convert `value`, and escape the dicts inside the result. Its own tag stays first."""
        plain = self._default(value)
        return self._in_values(plain) if isinstance(plain, _MAPS) else self.escape(plain)

    def _in_values(self, table: Mapping[Any, Any]) -> Table:
        return {key: self.escape(value) for key, value in table.items()}

    def escape(self, data: Any) -> Any:
        if isinstance(data, list | tuple):
            return [*map(self.escape, data)]
        if not isinstance(data, _MAPS):
            return data
        table = self._in_values(data)
        if self._claims(table):
            if len(table) == 1:  # `$type` is the only key, so it would stay first
                raise PayloadError(f"cannot pack {table}: it would arrive as a {table[TYPE]}")
            table[TYPE] = table.pop(TYPE)
        return table


class _Standard(TagReader):
    """The functions of `Codec.standard`. A class, so that they can be pickled."""

    def __init__(self, types: tuple[type, ...]) -> None:
        self._types: dict[str, type] = {}
        for cls in types:
            if self._types.setdefault(_name(cls), cls) is not cls:
                raise ConfigError(f"types must have different names, got two {_name(cls)!r}")
        self._keys = {name: form.keys for name, form in _BY_NAME.items()}
        self._keys |= {x: _ENUM_KEYS for x, cls in self._types.items() if issubclass(cls, Enum)}
        self._writer: Callable[[Any], Callable[[Any], Any]] = lru_cache(1024)(self._choose_writer)
        self._sent_as_fields = {*_FORMS, *filter(_has_only_arguments, types)}
        self._readers = {name: self._choose_reader(cls) for name, cls in self._types.items()}

    def __getstate__(self) -> dict[str, dict[str, type]]:
        return {"_types": self._types}

    def __setstate__(self, state: dict[str, dict[str, type]]) -> None:
        _Standard.__init__(self, tuple(state["_types"].values()))

    def default(self, value: Any) -> Any:
        """Convert `value` to plain data."""
        return self._writer(type(value))(value)

    @staticmethod
    def fields_of(value: Any) -> Collection[object]:
        """Return values that are certainly sent for `value`."""
        cls: type = type(value)
        if cls is Decimal:
            return [str(value)]
        found = []
        for name in _sent_names(cls):
            found.append(getattr(value, name, None))  # noqa: PERF401  (a comprehension is slower)
        return found

    def beyond_fields(self, value: Any, plain: Any) -> object:
        """Return the part of `plain` that may be far longer than `fields_of(value)`, or None."""
        return plain.get(_TUPLES) if type(value) in self._sent_as_fields else plain

    def _choose_writer(self, cls: Any) -> Callable[[Any], Any]:
        for base, form in _FORMS.items():  # the first match is the closest
            if issubclass(cls, base):
                return form.write if cls is base else partial(self._write_subclass, form)
        if not (_is_model(cls) or issubclass(cls, Enum) or is_dataclass(cls)):
            return _write_numpy
        name = _name(cls)
        # A class need not be among `_types`, but it must not have the tag of one that is.
        if self._types.get(name, cls) is not cls:
            raise TypeError(f"the codec has another class named {name}")
        if _is_model(cls):
            return partial(_write_model, name)
        if issubclass(cls, Enum):
            return partial(_write_enum, name)
        return partial(self._write_dataclass, name, _layout(cls))

    def _choose_reader(self, cls: Any) -> Callable[[Table], Any]:
        if _is_model(cls):
            return partial(_read_model, cls)
        if issubclass(cls, Enum):
            return partial(_read_enum, cls)
        return partial(self._read_dataclass, cls, _layout(cls))

    def claims(self, table: Table) -> bool:
        """Return whether `table` has the form of a value that this codec decodes."""
        name = table.get(TYPE)
        if not isinstance(name, str) or next(iter(table)) != TYPE:
            return False
        if (keys := self._keys.get(name)) is None:  # a dataclass or a model may have any keys
            return name in self._types
        return len(table) > 1 and keys.issuperset(table)

    def object_hook(self, table: Table) -> Any:
        """Decode a dict that stands for another type; return any other dict unchanged."""
        if TYPE not in table or not self.claims(table):
            return table
        name = table[TYPE]
        if (read := self._readers.get(name)) is not None:
            return read(table)
        try:
            return _BY_NAME[name].read(table)
        except TypeError, ValueError, LookupError, ArithmeticError, AttributeError:
            return table  # plain data from a node without a codec

    def _read_dataclass(self, cls: Any, layout: _DataclassFields, table: Table) -> Any:
        for name, enum, members in _enum_fields(cls):  # msgpack has packed them as str or int
            item = table.get(name)
            if type(item) in (str, int) and enum in self._types.values():
                table[name] = members.get(item, item)
        for path in table.get(_TUPLES, ()):  # turn the list at each path back into a tuple
            *outer, key = map(_as_tuple, path)  # a dict key in the path may itself be a tuple
            container = reduce(getitem, outer, table)
            container[key] = tuple(container[key])
        arguments = {}
        for name in layout.arguments:
            if name in table:  # the sender's class may differ
                arguments[name] = table[name]
        value = cls(**arguments)
        for field in layout.derived:
            item = table.get(field.name, MISSING)
            if item is not MISSING and not _is_equal(getattr(value, field.name, MISSING), item):
                object.__setattr__(value, field.name, item)  # also if frozen
        return value

    def _write_subclass(self, form: _Form, value: Any) -> Table:
        """Convert a subclass of a built-in type, unless its value would change."""
        table = form.write(value)
        if not _is_equal(_naive(self.object_hook(table)), _naive(value)):
            raise TypeError(f"{short_repr(value)} would change as a {table[TYPE]}")
        return table

    def _write_dataclass(self, tag: str, layout: _DataclassFields, value: Any) -> Table:
        """Return the tag, the fields to send, and the paths to their tuples."""
        table = {TYPE: tag}
        may_have_tuples = bool(layout.derived)
        for name in layout.arguments:
            table[name] = item = getattr(value, name)
            if type(item) not in _LEAVES:
                may_have_tuples = True
        if layout.has_init_code or layout.derived:
            table.update(self._derived_fields(value, layout, table))
        if may_have_tuples and (paths := _tuple_paths(table, [])):
            return {**table, _TUPLES: paths}
        return table

    def _derived_fields(self, value: Any, layout: _DataclassFields, table: Table) -> Table:
        """Try the constructor on the arguments in `table`, and return the other fields to send.

        A *derived* field, with `init=False`, is sent unless it cannot be packed and the reader does
        not need it, as with a lock, a cache or a link to the parent.
        """
        # `as_read` is the object that a reader would build from the arguments alone. The codec
        # calls the constructors of only its own types.
        as_read = value
        if layout.has_init_code and table[TYPE] in self._types:
            as_read = _rebuild(type(value), {name: table[name] for name in layout.arguments})
        derived = {}
        for field in layout.derived:
            if (item := getattr(value, field.name, MISSING)) is MISSING:
                continue
            # The reader needs the field if its object would not be equal to `value` without it.
            # Without a trial, `as_read` is `value` itself, so no field counts as needed.
            is_needed = field.compare and not _is_equal(getattr(as_read, field.name, MISSING), item)
            if is_needed or self._can_pack(item, (id(value),)):
                derived[field.name] = item
        return derived

    def _can_pack(self, value: Any, outer: tuple[int, ...]) -> bool:
        """Return whether all of `value` can be packed. `outer` has the ids of its containers."""
        if value is None or isinstance(value, int | float | str | bytes):
            return True
        # A container cannot be packed if it contains itself. Nor can a dict with a key that is no
        # scalar or tuple of scalars, because the codec does not convert keys.
        if id(value) in outer or (isinstance(value, _MAPS) and not all(map(_is_literal, value))):
            return False
        try:
            if _is_dataclass_value(value):
                items = [getattr(value, x.name, None) for x in fields(value)]
            elif isinstance(value, _CONTAINERS):
                items = [*_values(value)]
            else:
                items = [self.default(value)]
            path = (*outer, id(value))
            is_plain = _SCALARS.issuperset(map(type, items))
            return is_plain or all(self._can_pack(item, path) for item in items)
        except TypeError, RecursionError:
            return False


def _name(cls: type) -> str:
    """Return the `$type` tag of a class."""
    name = cls.__qualname__.rpartition("<locals>.")[2]
    if name in _BY_NAME:
        raise ConfigError(f"types must not reuse the name of a standard type, got {name!r}")
    return name


@lru_cache(maxsize=1024)
def _sent_names(cls: type) -> tuple[str, ...]:
    if _is_model(cls):
        return tuple(_dumped_fields(cls))
    return _layout(cls).arguments if is_dataclass(cls) and not issubclass(cls, Enum) else ()


def _write_enum(tag: str, value: Enum) -> Table:
    if _is_literal(value.value):
        return {TYPE: tag, "value": value.value}
    return {TYPE: tag, "value": value.value, "name": value.name}  # the value would change


def _read_enum(cls: Any, table: Table) -> Any:
    return cls[table["name"]] if "name" in table else cls(_as_tuple(table["value"]))


def _is_equal(one: Any, other: Any) -> bool:
    try:
        return bool(one == other)
    except ValueError, ArithmeticError:  # arrays, a signalling NaN
        if not (hasattr(one, "dtype") and hasattr(other, "dtype")):
            return False
        return (one.dtype, one.shape) == (other.dtype, other.shape) and bool((one == other).all())


def _values(container: Any) -> Any:
    return container.values() if isinstance(container, _MAPS) else container


def _is_flat(container: Any) -> bool:
    """Return whether a dict, list or tuple has only leaves. Ten times as fast as a loop."""
    return _LEAVES.issuperset(map(type, _values(container)))


def _is_literal(value: Any) -> bool:
    """Return whether `value` is a scalar other than NaN, or a tuple of such, perhaps nested.

    Such a value arrives equal, once `_as_tuple` has turned its lists back into tuples.
    """
    if isinstance(value, tuple):
        return all(map(_is_literal, value))
    return value is None or (isinstance(value, int | float | str | bytes) and value == value)  # noqa: PLR0124  (NaN)


def _as_tuple(value: Any) -> Any:
    return tuple(map(_as_tuple, value)) if isinstance(value, list) else value


# ---------------------------------------------------------------- dataclasses


class _DataclassFields(NamedTuple):
    arguments: tuple[str, ...]
    derived: tuple[Field[Any], ...]  # with `init=False`
    has_init_code: bool  # the constructor may do more than store its arguments in the fields


@lru_cache(maxsize=1024)
def _layout(cls: Any) -> _DataclassFields:
    code = getattr(cls.__init__, "__code__", None)
    is_plain = (
        code is not None
        and code.co_filename == "<string>"  # `dataclass` has generated this `__init__`
        and not hasattr(cls, "__post_init__")
        and {*code.co_varnames[1:]} == {x.name for x in fields(cls)}  # no `InitVar` or `init=False`
    )
    arguments = tuple([x.name for x in fields(cls) if x.init])
    return _DataclassFields(arguments, tuple([x for x in fields(cls) if not x.init]), not is_plain)


@lru_cache(maxsize=1024)
def _enum_fields(cls: Any) -> list[tuple[str, type, Mapping[object, Enum]]]:
    """Return each `StrEnum` or `IntEnum` field: its name, its enum, and the members by value."""
    found: list[tuple[str, type, Mapping[object, Enum]]] = []
    for field in fields(cls):
        hint = _without_alias(_annotation(cls, field))
        options = get_args(hint) if get_origin(hint) in (Union, Final) else (hint,)
        match [_without_alias(option) for option in options if option is not NoneType]:
            case [type() as enum] if issubclass(enum, StrEnum | IntEnum):
                found.append((field.name, enum, {member.value: member for member in enum}))
    return found


def _annotation(cls: type, field: Field[Any]) -> object:
    """Resolve one field's annotation, or return None. Other fields may be unresolvable."""
    declaring = next(
        base for base in reversed(cls.__mro__) if is_dataclass(base) and field in fields(base)
    )
    holder = type("Holder", (), {"__annotations__": {field.name: field.type}})
    try:
        module = sys.modules.get(declaring.__module__)
        hints = get_type_hints(holder, vars(module) if module else {}, dict(vars(declaring)))
    except Exception:  # noqa: BLE001  (an annotation can be any expression)
        return None
    return hints[field.name]


def _without_alias(hint: object) -> object:
    """Return the value of a `type` statement, or None if that cannot be resolved."""
    try:
        return hint.__value__ if isinstance(hint, TypeAliasType) else hint
    except Exception:  # noqa: BLE001  (it can be any expression)
        return None


def _has_only_arguments(cls: Any) -> bool:
    """Return whether `cls` is sent as a dataclass without derived fields."""
    if _is_model(cls) or issubclass(cls, (Enum, *_FORMS)):
        return False
    return not _layout(cls).derived


def _is_dataclass_value(value: Any) -> bool:
    return is_dataclass(value) and not isinstance(value, type | Enum)


def _rebuild(cls: type, arguments: Table) -> Any:
    """Call the constructor as a reader will; raise `TypeError` if it changes an argument."""
    rebuilt = cls(**_copy(arguments))
    for name, item in arguments.items():
        other = getattr(rebuilt, name)
        # Some values are unequal even to their own copy, such as an array that contains NaN. So an
        # equal `repr` also counts as unchanged.
        if other is not item and not _is_equal(other, item) and repr(other) != repr(item):
            raise TypeError(f"the constructor of {cls.__name__} would change its field {name!r}")
    return rebuilt


def _copy(value: Any) -> Any:
    """Copy the mutable parts of `value`, so that a trial call of a constructor cannot change it.

    `deepcopy` would fail at a lock, and would follow a link to the parent.
    """
    if type(value) in _LEAVES:
        return value
    if isinstance(value, _MAPS):
        return dict(value) if _is_flat(value) else {key: _copy(x) for key, x in value.items()}
    if isinstance(value, list | tuple):
        items = value if _is_flat(value) else map(_copy, value)
        return list(items) if isinstance(value, list) else tuple(items)
    if not _is_dataclass_value(value):
        return copy(value) if isinstance(value, bytearray) or hasattr(value, "dtype") else value
    clone = copy(value)
    for field in fields(value):
        item = getattr(value, field.name, None)
        if field.init:  # an argument gets a deep copy
            object.__setattr__(clone, field.name, _copy(item))
        elif isinstance(item, dict | list | set):  # a shallow copy: its items may link to a parent
            object.__setattr__(clone, field.name, copy(item))
        # Any other derived field, such as a lock, stays shared with `value`.
    return clone


def _tuple_paths(container: Any, path: list[Any]) -> list[list[Any]]:
    """Return the keys and indexes that lead to each tuple, the innermost first."""
    paths = []
    if len(container) <= _FEW_ITEMS or not _is_flat(container):
        pairs = container.items() if isinstance(container, _MAPS) else enumerate(container)
        for key, item in pairs:
            if type(item) not in _LEAVES and isinstance(item, _CONTAINERS):
                paths += _tuple_paths(item, [*path, key])
    if isinstance(container, tuple):
        paths.append(path)
    return paths


# ---------------------------------------------------------------- pydantic


def _is_model(cls: type) -> bool:
    return hasattr(cls, "__pydantic_validator__") and hasattr(cls, "model_dump")


def _dumped_fields(cls: Any) -> list[str]:
    """Return the fields that a dump has unchanged. A serializer may replace one, as with an id."""
    decorators = cls.__pydantic_decorators__
    if decorators.field_serializers or decorators.model_serializers:
        return []
    return [
        name
        for name, field in cls.model_fields.items()
        if not field.exclude and not any(hasattr(x, "when_used") for x in field.metadata)
    ]


def _write_model(tag: str, value: Any) -> Table:
    """Validate the dump as a reader will; raise `TypeError` unless that restores `value`."""
    dump = value.model_dump(round_trip=True, by_alias=False, warnings=False)
    try:  # a validator may change its input, so it gets a copy
        trial = _copy_simple(dump)
    except TypeError:
        dump = _simplify(dump)
        trial = _copy(dump)
    # A dump with one of the codec's own keys would be misread, so it goes under `_ROOT` too.
    is_table = isinstance(dump, dict) and TYPE not in dump and _ROOT not in dump
    rebuilt = _validate(type(value), trial)
    if not _is_equal(rebuilt, value):
        changed = [x for x, item in value if not _is_equal(getattr(rebuilt, x, MISSING), item)]
        what = f"its field {changed[0]!r}" if changed else "its private attributes"
        raise TypeError(f"a dump of {type(value).__name__} would not restore {what}")
    return {TYPE: tag, **dump} if is_table else {TYPE: tag, _ROOT: dump}


def _copy_simple(value: Any) -> Any:
    """Copy a dict or list in one pass. Raise `TypeError` if `_simplify` might change it."""
    if type(value) is list:
        return [item if type(item) in _LEAVES else _copy_simple(item) for item in value]
    if type(value) is not dict:
        raise TypeError
    table = value.copy()
    for key, item in value.items():
        if type(key) is not str:
            raise TypeError
        if type(item) not in _LEAVES:
            table[key] = _copy_simple(item)
    return table


def _simplify(value: Any) -> Any:
    """Return `value` as data that arrives unchanged on any node with the standard codec."""
    if type(value) in _LEAVES:
        return value
    if isinstance(value, _MAPS):
        return {_simplify_key(key): _simplify(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [*map(_simplify, value)]
    return sys.modules["pydantic_core"].to_jsonable_python(value, fallback=str)


def _simplify_key(key: Any) -> Any:
    if isinstance(key, tuple):
        return tuple(map(_simplify_key, key))
    return key if type(key) in _SCALARS else sys.modules["pydantic_core"].to_jsonable_python(key)


def _read_model(cls: Any, table: Table) -> Any:
    dump = table.copy()
    del dump[TYPE]
    return _validate(cls, dump.get(_ROOT, dump))


def _validate(cls: Any, dump: Any) -> Any:
    return cls.model_validate(dump, strict=False, by_alias=False, by_name=True)


# ---------------------------------------------------------------- times


def _write_time(value: datetime | time) -> Table:
    if isinstance(value, datetime):
        table: Table = {TYPE: "datetime", "value": datetime.isoformat(value)}
    else:
        table = {TYPE: "time", "value": time.isoformat(value)}
    zoneinfo = sys.modules.get("zoneinfo")  # already imported if `value` has such a zone
    # `key` is the name of the zone. A zone that was loaded from a file may have none.
    if zoneinfo and isinstance(value.tzinfo, zoneinfo.ZoneInfo) and value.tzinfo.key:
        table["zone"] = value.tzinfo.key
    elif value.tzinfo is not None and value.utcoffset() is None:
        raise TypeError(f"the time zone of {short_repr(value)} has no UTC offset, and no ZoneInfo")
    if value.fold:
        table["fold"] = 1
    return table


def _naive(value: Any) -> Any:
    """Drop the time zone: in the hour that repeats, datetimes of two zone objects are unequal."""
    return value.replace(tzinfo=None) if isinstance(value, datetime) else value


def _read_time(table: Table) -> datetime | time:
    cls = datetime if table[TYPE] == "datetime" else time
    value = cls.fromisoformat(table["value"])
    if "fold" in table:
        value = value.replace(fold=table["fold"])
    if "zone" not in table:
        return value
    with suppress(LookupError, OSError, ValueError):  # this host lacks the zone: keep the offset
        zoned = value.replace(tzinfo=import_module("zoneinfo").ZoneInfo(table["zone"]))
        if zoned.utcoffset() == value.utcoffset():  # its rules may differ between hosts
            return zoned
    return value


# ---------------------------------------------------------------- numpy, if it is there

_ARRAY: Final = "ndarray"
_KINDS: Final = "biufcSUmM"
"""The values of `dtype.kind` for arrays that can be restored from their bytes: numbers, strings and
times. An array of objects has only pointers."""


def _write_numpy(value: Any) -> Any:
    numpy: Any = sys.modules.get("numpy")  # already imported if `value` is a numpy object
    if numpy is not None and isinstance(value, numpy.ndarray) and value.dtype.kind in _KINDS:
        # Does the array hold more than its bytes show?
        if hasattr(value, "mask"):
            has_more = value.mask.any()
        else:  # a subclass may have attributes, such as a unit; numpy's own subclasses are exempt
            is_numpys = isinstance(value, numpy.memmap | numpy.matrix)
            has_more = not is_numpys and getattr(value, "__dict__", None)
        if has_more:
            raise TypeError(f"a {type(value).__name__} would lose its mask or its attributes")
        shape = list(value.shape)
        data = value.tobytes()
        return {TYPE: _ARRAY, "dtype": value.dtype.str, "shape": shape, "data": data}
    if numpy is not None and isinstance(value, numpy.generic) and value.dtype.kind in "biuf":
        return value.item()  # a bool, int or float of Python
    return _refuse(value)


def _read_array(table: Table) -> Any:
    try:
        numpy = import_module("numpy")
    except ImportError:
        return table
    array = numpy.frombuffer(table["data"], numpy.dtype(table["dtype"]))
    return array.reshape(table["shape"])


# ---------------------------------------------------------------- the built-in types


class _Form(NamedTuple):
    """How values of a type are written as a dict, and read."""

    write: Callable[[Any], Table]
    read: Callable[[Table], Any]
    keys: frozenset[str] = frozenset({TYPE, "value"})  # those that a table may have


def _single(tag: str, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> _Form:
    """Return the form of a type whose table has only the key `value`."""
    return _Form(
        lambda value: {TYPE: tag, "value": write(value)}, lambda table: read(table["value"])
    )


_TIMES: Final = _Form(_write_time, _read_time, frozenset({TYPE, "value", "zone", "fold"}))
_FORMS: Final[Mapping[type, _Form]] = {
    datetime: _TIMES,  # first: it is a date, too
    date: _single("date", date.isoformat, date.fromisoformat),
    time: _TIMES,
    timedelta: _single(
        "timedelta", lambda x: [x.days, x.seconds, x.microseconds], lambda x: timedelta(*x)
    ),
    Decimal: _single("Decimal", Decimal.__str__, Decimal),
    UUID: _single("UUID", UUID.__str__, UUID),
}
_BY_NAME: Final = {cls.__name__: form for cls, form in _FORMS.items()} | {
    _ARRAY: _Form(_write_numpy, _read_array, frozenset({TYPE, "dtype", "shape", "data"}))
}
