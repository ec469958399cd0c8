"""Lasting faults of the network, which an arena applies."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

Way = tuple[str, str]
"""`(from, to)`: one direction between two nodes."""


@dataclass(frozen=True, slots=True)
class Shape:
    """Traffic shaping in one direction. A proxy of byte streams can only delay and limit."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    rate_bps: float = 0.0  # 0: no limit

    def __or__(self, other: Shape) -> Shape:
        """Combine two shapes."""
        rates = [rate for rate in (self.rate_bps, other.rate_bps) if rate]
        return Shape(
            self.delay_s + other.delay_s,
            self.jitter_s + other.jitter_s,
            1 - (1 - self.loss) * (1 - other.loss),
            max(self.duplicate, other.duplicate),
            max(self.reorder, other.reorder),
            min(rates, default=0.0),
        )


CALM: Final = Shape()


@dataclass(frozen=True, slots=True)
class Rules:
    """The effect of a lasting fault on the network."""

    drop: frozenset[Way] = frozenset()  # vanishes: a cable pulled, a firewall that drops
    reject: frozenset[Way] = frozenset()  # is answered by a reset: a firewall that rejects
    shape: Shape = CALM
    ways: frozenset[Way] = frozenset()  # where `shape` holds

    @staticmethod
    def of(active: Iterable[Rules], way: Way) -> Shape:
        """Return the combined shape of the active rules in one direction."""
        shape = CALM
        for rules in active:
            if way in rules.ways:
                shape |= rules.shape
        return shape


def both(ways: Iterable[Way]) -> frozenset[Way]:
    """Return these directions and their reverses."""
    return frozenset(way for a, b in ways for way in ((a, b), (b, a)))


def between(one: Sequence[str], other: Sequence[str]) -> frozenset[Way]:
    """All directions between two groups."""
    return both((a, b) for a in one for b in other)
