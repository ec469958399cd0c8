"""Remembers the joins whose rounds have skipped a peer, until their subscribers get a gap."""

from __future__ import annotations

from typing import Final

from crdtpubsub.engine.membership.peers import KnownPeer
from crdtpubsub.support.dataclass import mutable_dataclass

_RUNS_MAX: Final = 64


@mutable_dataclass
class _SkippedRun:
    since: int  # the first sequence number of its joins; those of the next run follow
    number: int  # of the round whose answer covers them


class Skips:
    """The rounds of one scope that have skipped one peer."""

    def __init__(self, peer: KnownPeer, since: int, number: int) -> None:
        self.peer = peer  # also after it was purged
        self._runs = [_SkippedRun(since, number)]

    def add(self, since: int, number: int, *, is_asked: bool) -> bool:
        """Record a round; return False if it is known. Only an asked round gets an answer."""
        runs = self._runs
        if later := next((run for run in runs if run.number >= number), None):
            later.since = min(later.since, since)
            return False
        if is_asked and len(runs) < _RUNS_MAX:
            runs.append(_SkippedRun(since, number))
        else:
            runs[-1].number = number
        return True

    def __bool__(self) -> bool:
        return bool(self._runs)

    @property
    def since(self) -> int:
        return self._runs[0].since

    def answered(self, number: int) -> None:
        self._runs = [run for run in self._runs if run.number > number]
