"""What the plots of the recorded run show. `drawing.py` draws them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from benchmarks.report.pages import Figures
from benchmarks.report.table import number

LEVEL: Final = 1.1
"""Two figures within this factor count as level: two runs of one commit differ as much."""


@dataclass(frozen=True)
class Bars:
    """A panel with a bar for each name."""

    title: str
    values: Mapping[str, float]
    unit: str
    verdict: str = ""

    def describe(self) -> str:
        bars = ", ".join(f"{name} {number(x)} {self.unit}" for name, x in self.values.items())
        return f"{self.title}: {bars}. {self.verdict}".strip()


@dataclass(frozen=True)
class Curves:
    """A panel with a curve for each name, on logarithmic axes."""

    title: str
    values: Mapping[str, Mapping[int, float]]
    unit: str
    x_label: str

    def describe(self) -> str:
        curves = "; ".join(
            f"{name} {', '.join(f'{number(y)} at {x}' for x, y in points.items())}"
            for name, points in self.values.items()
        )
        return f"{self.title}, {self.unit} by {self.x_label}: {curves}."


@dataclass(frozen=True)
class Plot:
    """Panels in two columns, row by row."""

    name: str
    panels: Sequence[Bars | Curves]
    note: str = ""
    """Fills the place that an odd number of panels leaves."""

    def describe(self) -> str:
        """Return all figures as text. The SVG file contains it, which shows whether it is stale."""
        return "\n".join(panel.describe() for panel in self.panels)


def plots(figures: Figures) -> list[Plot]:
    """Return the plots, without the bars and points that were not recorded."""
    return [_everyday(figures), _subscribe(figures), _convergence(figures), _forming(figures)]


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


def _bars(figures: Figures, names: Mapping[str, str], divisor: int = 1) -> dict[str, float]:
    return {label: x / divisor for label, name in names.items() if (x := figures.get(name))}


def _curves(figures: Figures, names: Mapping[str, str]) -> dict[str, dict[int, float]]:
    """Return the points of each label. In the name of its figures, `#` stands for their x."""
    curves: dict[str, dict[int, float]] = {}
    for label, name in names.items():
        pattern = r"(\d+)".join(map(re.escape, name.split("#")))
        for key, value in figures.items():
            if value and (found := re.fullmatch(pattern, key)):
                curves.setdefault(label, {})[int(found[1])] = value
    return curves


def _everyday(figures: Figures) -> Plot:
    def panel(title: str, case: str, key: str, redis: str = "redis") -> Bars:
        systems = {"crdtpubsub": "", "NATS": "nats.", "Redis": f"{redis}."}
        values = _bars(figures, {x: f"workloads; {case}; {systems[x]}{key}" for x in systems})
        is_rate = key == "per_s"
        return Bars(title, values, "/s" if is_rate else "µs", verdict(values, is_rate=is_rate))

    panels = [
        panel("From publisher to reader", "rooms-paced", "p50_us"),
        panel("Messages to 1,000 rooms", "rooms", "per_s", "redis-pipe"),
        panel("A request and its reply", "rpc", "p50_us"),
        panel("Requests from 64 callers", "rpc-64", "per_s"),
        panel("Until another process sees a user", "presence-paced", "p50_us"),
        panel("Jobs for four workers", "queue", "per_s", "redis-pipe"),
        panel("Subscribe, receive, unsubscribe", "churn", "p50_us"),
    ]
    note = "Left: times, shorter is better.\nRight: rates, longer is better."
    return Plot("everyday", panels, note)


def _subscribe(figures: Figures) -> Plot:
    systems = {"crdtpubsub": "", "crdtpubsub without pipes": "ours-no-pipes.", "NATS": "rival."}
    panels = []
    for key, statistic in (("p50_ms", "Median wait"), ("p99_ms", "99th percentile")):
        for processes in (4, 20):
            case = f"connections; {processes} processes, # rooms a second"
            values = _curves(figures, {x: f"{case}; {systems[x]}{key}" for x in systems})
            title = f"{statistic}, {processes} processes"
            panels.append(Curves(title, values, "ms", "new rooms a second, in total"))
    return Plot("subscribe", panels)


def _convergence(figures: Figures) -> Plot:
    cases = {
        "no loss": "0% loss; simulated",
        "no loss, real processes": "0% loss; real",
        "broken connections": "broken connections; simulated",
        "after a partition": "partition; simulated",
        **{f"{x}% loss, simulated only": f"{x}% loss, simulated only; simulated" for x in (1, 10)},
    }

    def panel(title: str, key: str, unit: str) -> Curves:
        names = {label: f"convergence; # nodes, {case}.{key}" for label, case in cases.items()}
        return Curves(title, _curves(figures, names), unit, "nodes (the lines are simulated)")

    panels = [
        panel("Time until all replicas agree", "p50_ms", "ms"),
        panel("Sent by each node meanwhile", "sent_bytes_node", "bytes"),
    ]
    return Plot("convergence", panels)


def _forming(figures: Figures) -> Plot:
    ways = {"mesh": "mesh", "nats": "over NATS", "redis": "over Redis"}
    fleets = {
        f"{nodes}, {label}": f"fleet; {nodes} nodes over {way}: forming; took_s"
        for nodes in (40, 100)
        for way, label in ways.items()
    }
    systems = {"crdtpubsub": "", "zenoh": "zenoh.", "Erlang pg": "pg."}
    rivals = _bars(figures, {x: f"formation; 40 nodes; {systems[x]}ms" for x in systems}, 1000)
    panels = [
        Bars("40 and 100 processes, encrypted", _bars(figures, fleets), "s"),
        Bars("40 processes, unencrypted", rivals, "s", verdict(rivals, is_rate=False)),
    ]
    return Plot("forming", panels)
