"""Percentiles and medians."""

from collections.abc import Sequence
from statistics import median


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile; `values` need not be sorted."""
    ordered = sorted(values)
    rank = -(-len(ordered) * percent // 100)
    return ordered[max(0, int(rank) - 1)]


def spread_us(seconds: Sequence[float], prefix: str = "") -> dict[str, float]:
    """Return p50, p99 and the maximum of some times, in microseconds."""
    return {
        f"{prefix}p50_us": round(percentile(seconds, 50) * 1e6, 1),
        f"{prefix}p99_us": round(percentile(seconds, 99) * 1e6, 1),
        f"{prefix}max_us": round(max(seconds) * 1e6, 1),
        "samples": len(seconds),
    }


def medians(rows: Sequence[dict[str, float]]) -> dict[str, float]:
    """Return the median of each key over several runs of one case."""
    return {key: round(median(row[key] for row in rows), 3) for key in rows[0]}
