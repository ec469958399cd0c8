"""The ids of the jobs that a node knows to be finished, so that it runs no copy of them."""

from collections.abc import Collection, Iterable
from typing import Final

FINISHED_MAX: Final = 32_768
"""This many ids are remembered, and at times twice as many."""


class FinishedIds:
    def __init__(self) -> None:
        self._recent: set[int] = set()
        self._earlier: set[int] = set()

    def __contains__(self, job_id: int) -> bool:
        return job_id in self._recent or job_id in self._earlier

    def add(self, ids: Iterable[int]) -> None:
        if len(self._recent) >= FINISHED_MAX:
            self._earlier = self._recent
            self._recent = set()
        self._recent.update(ids)

    def has_any(self, ids: Collection[int]) -> bool:
        return not (self._recent.isdisjoint(ids) and self._earlier.isdisjoint(ids))

    def in_order(self) -> tuple[int, ...]:
        return tuple(sorted(self._recent | self._earlier))
