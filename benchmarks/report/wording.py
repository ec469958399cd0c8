"""Format numbers, durations and comparisons for the pages and plots."""

from collections.abc import Iterable, Mapping
from typing import Final

UNITS_S: Final = {"µs": 1e-6, "ms": 1e-3, "s": 1.0}
KEY_SUFFIXES: Final = {"us": "µs", "ms": "ms", "s": "s", "seconds": "s"}

LEVEL: Final = 1.1
"""Two figures within this factor count as level: two runs of one commit differ as much."""


def number(value: float) -> str:
    """Format a value: two significant digits below 100, k from 10,000, and M from a million."""
    if value >= 999_500:
        return f"{value / 1e6:.1f} M"
    if value >= 9_950:
        return f"{value / 1000:,.0f} k"
    if value >= 10:
        return f"{value:,.0f}"
    return f"{value:.2g}"


def unit_s_of(key: str) -> float | None:
    """Return the unit of a figure in seconds, such as 0.001 for `p50_ms`; None if it is no time."""
    words = key.rpartition(".")[2].split("_")
    units = [KEY_SUFFIXES[word] for word in words if word in KEY_SUFFIXES]
    return UNITS_S[units[0]] if units and "per" not in words else None


def duration(seconds: float, beside_s: Iterable[float] = ()) -> str:
    """Format a time in the unit that suits the longest of it and the times beside it."""
    longest_s = max([seconds, *beside_s])
    unit = next((unit for unit, unit_s in UNITS_S.items() if longest_s / unit_s < 999.5), "s")
    value = seconds / UNITS_S[unit]
    return f"{value:,.0f} {unit}" if value >= 9.95 else f"{value:#.2g} {unit}"


def verdict(values: Mapping[str, float], *, is_rate: bool) -> str:
    """Compare crdtpubsub with the best of the other systems."""
    speeds = {name: value if is_rate else 1 / value for name, value in values.items()}
    ours = speeds.pop("crdtpubsub", None)
    if ours is None or not speeds:
        return ""
    best = max(speeds, key=lambda name: speeds[name])
    factor = ours / speeds[best]
    if factor > LEVEL:
        return f"{factor:.1f}× faster than {best}"
    if factor < 1 / LEVEL:
        return f"{1 / factor:.1f}× slower than {best}"
    return f"level with {best}"
