"""Decorators for internal dataclasses.

`dataclasses.dataclass` compiles three to six methods for each class, which was half of the time of
`import crdtpubsub`. These decorators let it collect the fields, and compile only `__init__`.
Public classes use the standard decorator, whose methods pytest and `pprint` recognise.
"""

from __future__ import annotations

from dataclasses import MISSING, dataclass, field, fields
from operator import attrgetter
from reprlib import recursive_repr
from typing import Any, TypeVar, cast, dataclass_transform

_T = TypeVar("_T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def fast_dataclass(cls: type[_T]) -> type[_T]:
    """Make a dataclass that is frozen for type checkers, but not at run time.

    This more than halves the cost of construction: `frozen=True` calls `object.__setattr__` for
    each field, and a node creates about ten such objects per frame. Instances hash by their fields,
    and must not be mutated.
    """
    return cast(type[_T], _create(cls, hashable=True))


@dataclass_transform(field_specifiers=(field,))
def mutable_dataclass(cls: type[_T]) -> type[_T]:
    """Make the equivalent of `dataclass(slots=True)`."""
    return cast(type[_T], _create(cls, hashable=False))


def _create(cls: Any, *, hashable: bool) -> Any:
    # Without a docstring, `dataclass` would build one with the slow `inspect.signature`.
    cls.__doc__ = cls.__doc__ or cls.__name__
    cls = dataclass(slots=True, init=False, repr=False, eq=False)(cls)
    names = [each.name for each in fields(cls) if each.compare]
    # `attrgetter` needs a name. All instances of a class without fields are equal.
    compared = attrgetter(*names) if names else attrgetter("__class__")

    def equals(self: object, other: object) -> Any:
        if type(other) is not type(self):
            return NotImplemented
        return compared(self) == compared(other)

    methods = {
        "__init__": _compile_init(cls),
        "__repr__": _repr,
        "__eq__": equals,
        "__hash__": (lambda self: hash(compared(self))) if hashable else None,
    }
    for name, method in methods.items():
        if name not in vars(cls):
            setattr(cls, name, method)
    return cls


def _compile_init(cls: Any) -> Any:
    """Compile the same `__init__` as `dataclass`: a generic one would slow down every frame.

    For the fields `a`, `b = 0` and `c = field(default_factory=list)`, the source is:

        def __init__(self, a, b=_default_b, c=MISSING):
            self.a = a; self.b = b; self.c = _new_c() if c is MISSING else c
    """
    assert not hasattr(cls, "__post_init__"), f"{cls} needs the standard decorator"
    scope: dict[str, Any] = {"MISSING": MISSING}  # the globals of the new function
    parameters = ["self"]
    statements = []
    for each in fields(cls):
        assert each.init and not each.kw_only, f"{cls} needs the standard decorator"  # noqa: PT018
        name = parameter = value = each.name
        if each.default_factory is not MISSING:
            scope[f"_new_{name}"] = each.default_factory
            parameter = f"{name}=MISSING"
            value = f"_new_{name}() if {name} is MISSING else {name}"
        elif each.default is not MISSING:
            scope[f"_default_{name}"] = each.default
            parameter = f"{name}=_default_{name}"
        parameters.append(parameter)
        statements.append(f"self.{name} = {value}")
    body = "; ".join(statements) or "pass"
    exec(f"def __init__({', '.join(parameters)}): {body}", scope)  # noqa: S102
    scope["__init__"].__qualname__ = f"{cls.__qualname__}.__init__"  # for the text of a TypeError
    return scope["__init__"]


@recursive_repr()
def _repr(self: Any) -> str:
    shown = [f"{each.name}={getattr(self, each.name)!r}" for each in fields(self) if each.repr]
    return f"{type(self).__qualname__}({', '.join(shown)})"
