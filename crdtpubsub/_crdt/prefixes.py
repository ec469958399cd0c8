"""Finds the channels that have a prefix, without a scan of all channels."""

from bisect import bisect_left, insort
from collections.abc import Collection
from typing import Final

_INSERTS_MAX: Final = 64
"""With more new names than this, sorting the list again is faster than inserting each."""


class PrefixIndex:
    """The sorted names of a table. It costs nothing until the first search.

    A removed name stays in the index, and searches skip it. The index is dropped when it has twice
    the size of the table.
    """

    __slots__ = ("_added", "_sorted", "_table")

    def __init__(self, table: Collection[str]) -> None:
        self._table = table
        self._sorted: list[str] | None = None
        self._added: set[str] = set()  # since the last search

    def add(self, name: str) -> None:
        """Record a name. Call this before it enters the table, in case of an interrupt."""
        if self._sorted is None:
            return
        self._added.add(name)
        if len(self._sorted) + len(self._added) > 2 * len(self._table):
            self._sorted = None
            self._added.clear()

    def find(self, prefix: str) -> list[str]:
        """Return the names of the table that begin with `prefix`, sorted."""
        names = self._sort()
        first = bisect_left(names, prefix)
        end = bisect_left(names, True, first, key=lambda name: not name.startswith(prefix))
        return [name for name in names[first:end] if name in self._table]

    def _sort(self) -> list[str]:
        if self._sorted is None:
            self._sorted = sorted(self._table)
        new = [name for name in self._added if not _contains(self._sorted, name)]
        if len(new) > _INSERTS_MAX:
            self._sorted = sorted(self._sorted + new)
        else:
            for name in new:
                insort(self._sorted, name)
        self._added.clear()
        return self._sorted


def _contains(names: list[str], name: str) -> bool:
    at = bisect_left(names, name)
    return at < len(names) and names[at] == name
