"""The simulated network: reachability, and the delay, loss and duplication of frames."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from random import Random

from crdtpubsub.sim.faults import CutMode, Weather
from crdtpubsub.sim.process import Link

__all__ = ["Network"]


class Network:
    """The network between hosts, which are numbered like the nodes."""

    def __init__(self, rng: Random, weather: Weather) -> None:
        self._rng = rng
        self.weather = weather
        self.cuts: dict[tuple[int, int], CutMode] = {}  # (from, to)

    def passes(self, a: int, b: int) -> bool:
        """Whether frames and dials get from host `a` to host `b`."""
        return (a, b) not in self.cuts

    def rejects(self, a: int, b: int) -> bool:
        """Whether a dial from `a` to `b` is refused at once."""
        return self.cuts.get((a, b)) is CutMode.REJECT

    def hops(self, a: int, hosts: Iterable[int]) -> dict[int, int]:
        """Return the hop count from `a` to each reachable host, using only two-way links."""
        far = {a: 0}
        edge = [a]
        left = sorted(set(hosts) - {a})
        while edge:
            near = [(x, y) for x in edge for y in left if self.passes(x, y) and self.passes(y, x)]
            for x, y in near:
                far.setdefault(y, far[x] + 1)
            edge = [y for y in left if y in far]
            left = [y for y in left if y not in far]
        return far

    def cut(self, pairs: Iterable[tuple[int, int]], mode: CutMode) -> list[tuple[int, int]]:
        """Cut these directions, and return those that were not cut before."""
        new = [pair for pair in pairs if pair not in self.cuts and pair[0] != pair[1]]
        for pair in new:
            self.cuts[pair] = mode
        return new

    def heal(self, pairs: Iterable[tuple[int, int]] | None = None) -> None:
        """Restore these directions, or all."""
        for pair in list(self.cuts) if pairs is None else pairs:
            self.cuts.pop(pair, None)

    def calm(self) -> None:
        """Stop loss, duplication and reordering; keep the delays."""
        self.weather = replace(self.weather, loss=0.0, duplicate=0.0, shuffle=0.0)

    def arrivals(self, link: Link, to: int, now: float) -> list[float]:
        """Return the arrival times of a frame sent now: none if lost, two if duplicated."""
        if not self.passes(link.owner.index, to):
            return []
        weather, rng = self.weather, self._rng
        if weather.loss and rng.random() < weather.loss:
            return []
        at = now + weather.delay_s + weather.jitter_s * rng.random()
        if weather.shuffle and rng.random() < weather.shuffle:
            return [at + 20 * weather.delay_s + 0.5 * rng.random()]
        # TCP keeps the order of a connection.
        at = link.last_arrival = max(at, link.last_arrival)
        if weather.duplicate and rng.random() < weather.duplicate:
            return [at, at + 0.3 * rng.random()]
        return [at]
