"""The dataclass decorator for messages, events and effects."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

_T = TypeVar("_T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def fast_dataclass(cls: type[_T]) -> type[_T]:
    """Make a dataclass that is frozen for type checkers, but not at run time.

    This more than halves the cost of construction: `frozen=True` calls `object.__setattr__` for
    each field, and a node creates about ten such objects per frame. Instances hash by their fields,
    and must not be mutated.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)
