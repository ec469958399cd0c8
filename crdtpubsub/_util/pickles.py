"""Keeps stored pickles loadable when a class moves to another file, or gains a field.

By default, a pickle names the module that defines its class, and most of ours are private. So the
pickle of a registered class instead names a function in `crdtpubsub`, and passes it the name of the
class. Setting the `__module__` of the class would break `inspect.getsource` and `get_type_hints`.

Users store these pickles, so the registered names and those of the two functions must stay.
"""

import copyreg
import sys
from collections.abc import Callable, Iterable
from dataclasses import MISSING, fields
from enum import Enum
from types import ModuleType
from typing import Any, Final, cast

MODULES_OF_0_9: Final = (
    "api.client",
    "api.node",
    "api.scope",
    "api.sync",
    "api.types",
    "api.watch",
    "crdt.token",
    "delivery.receipt",
    "engine.effects",
    "engine.messaging.outcome",
    "runtime.clients.message",
    "runtime.clients.request",
    "runtime.reports.notices",
)
"""The modules of `crdtpubsub` that the pickles of release 0.9.0 name, and that have no file."""

_registered: Final[dict[str, Any]] = {}


def pickled_by_name[Named: Callable[..., Any]](value: Named) -> Named:
    """Register a class, or a function that a `__reduce__` returns."""
    assert value.__name__ not in _registered
    _registered[value.__name__] = value
    if isinstance(value, type):
        copyreg.pickle(value, _reduce)
    return value


def register_public_classes(exported: Iterable[object]) -> None:
    """Register the exported classes of private modules, and create the `MODULES_OF_0_9`."""
    for value in exported:
        if isinstance(value, type) and "._" in value.__module__:
            pickled_by_name(value)
    for name in MODULES_OF_0_9:
        while name:  # an import also needs the parent packages
            module = ModuleType(f"crdtpubsub.{name}")
            vars(module).update(_registered)
            sys.modules[module.__name__] = module
            name, _, _ = name.rpartition(".")


def _reduce(value: Any) -> tuple[Any, ...]:
    """Return what `value.__reduce_ex__` does, with a name in place of the class or function."""
    name = type(value).__name__
    if isinstance(value, Enum):
        return _unpickle_by_call, (name, value.value)
    function, arguments, *state = value.__reduce_ex__(2)
    if function is copyreg.__newobj__:  # type: ignore[attr-defined]
        return _unpickle_by_new, (name, *arguments[1:]), *state
    assert function.__name__ in _registered, f"{function} needs @pickled_by_name"
    return _unpickle_by_call, (function.__name__, *arguments), *state


def _unpickle_by_call(name: str, *arguments: object) -> Any:
    return _registered[name](*arguments)


def _unpickle_by_new(name: str, *arguments: object) -> Any:
    cls = _registered[name]
    return cls.__new__(cls, *arguments)


# The package imports both. Tools find the source and the types of a function without its module.
_unpickle_by_call.__module__ = "crdtpubsub"
_unpickle_by_new.__module__ = "crdtpubsub"


def loads_old_pickles[T](cls: type[T]) -> type[T]:
    """Let a frozen dataclass with slots load pickles that lack its last fields."""
    cast(Any, cls).__setstate__ = _restore_fields
    return cls


def _restore_fields(self: Any, state: list[object]) -> None:
    """Set the fields from `state`, their pickled values. Missing ones get their default."""
    for number, each in enumerate(fields(self)):
        default = each.default if each.default_factory is MISSING else each.default_factory()
        object.__setattr__(self, each.name, state[number] if number < len(state) else default)
