"""Counts deliveries in shared memory, so that observing a run sends no messages."""

from collections.abc import Callable
from mmap import mmap
from pathlib import Path
from time import monotonic
from typing import Final

_ROW: Final = 8
"""Doubles for each worker: a cache line, with its count, its sum and its last delivery's time."""


class Board:
    """One process's view of the board. Each worker writes only the row of its rank."""

    def __init__(self, directory: Path, workers: int, rank: int = 0) -> None:
        with (directory / "board").open("a+b") as file:
            file.truncate(8 * _ROW * workers)
            self._memory = mmap(file.fileno(), 0)
        self._cells = memoryview(self._memory).cast("d")
        self._row = self._cells[_ROW * rank :]

    def add(self, number: int) -> None:
        row = self._row
        row[2], row[1], row[0] = monotonic(), row[1] + number, row[0] + 1  # readers poll the count

    def counter(self) -> Callable[[object], None]:
        """Return a function that only counts a delivery, for a third of the time of `add`."""
        row = self._row

        def count(_data: object) -> None:
            row[0] += 1

        return count

    def clear(self) -> None:
        self._memory[:] = bytes(len(self._memory))

    def deliveries(self) -> int:
        return int(sum(self._cells[::_ROW]))

    def last_at(self) -> float:
        return max(self._cells[2::_ROW])

    def check(self, numbers: range, copies: int) -> None:
        """Raise ValueError unless count and sum are those of `copies` deliveries of each number."""
        expected = len(numbers) * copies, sum(numbers) * copies
        if (got := (self.deliveries(), int(sum(self._cells[1::_ROW])))) != expected:
            raise ValueError(f"count and sum of the messages must be {expected}, got {got}")
