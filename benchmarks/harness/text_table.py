"""Turn the lines of any benchmark into tables for a terminal. A figure's name contains its unit."""

import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from benchmarks.harness.output import Lines

UNITS: Final = {
    "ratio": "ratio",
    "bytes_per_s": "bytes/s",
    "frames_per_s": "frames/s",
    "per_s": "1/s",
    "us": "µs",
    "ms": "ms",
    "s": "s",
    "seconds": "s",
    "bytes": "bytes",
    "frames": "frames",
    "kb": "kB",
    "mb": "MB",
    "mib": "MiB",
    "percent": "% core",
    "cores": "cores",
}
"""A part of a figure's name -> its unit. The first match counts."""

HEADINGS: Final = {
    "us": ("best", "µs"),
    "ms": ("time", "ms"),
    "seconds": ("time", "s"),
    "per_s": ("rate", "1/s"),
    "bytes": ("size", "bytes"),
    "bytes_each": ("memory each", "bytes"),
    "ten_per_s": ("10 members", "calls/s"),
    "thousand_per_s": ("1,000 members", "calls/s"),
    "rank0_us": ("sender CPU", "µs"),
    "broker_us": ("broker CPU", "µs"),
    "frames": ("frames", "per op"),
    "sleeps": ("sleeps", "per op"),
    "listed": ("listed", "share"),
    "there": ("arrived", "count"),
    "left": ("still listed", "count"),
    "n": ("samples", "count"),
}
"""The figures whose names say too little."""

LEGEND: Final = {
    "ours": "ours: crdtpubsub.",
    "bare": "bare: a minimal program without the library.",
    "rival": "rival: NATS, or Redis with --django.",
    "p50": "p50: median.",
    "p99": "p99: 99th percentile.",
}
LABELS: Final = ("case", "system", "tree")
NO_FIGURES: Final = {*LABELS, "benchmark", "facts", "reason", "unfinished", "ratios"}
GAP: Final = "  "

Column = list[str]
"""The lines of a column, all of one width: its heading, a rule and its cells."""


def render(title: str, lines: Lines, width: int) -> str:
    """Return the title, a table for each kind of line, and the notes."""
    is_mixed = len({line["benchmark"] for line in lines}) > 1
    tables = [
        table
        for group in _groups(lines)
        for table in _tables(group, group[0]["benchmark"] if is_mixed else "", width)
    ]
    words = re.findall(r"\w+", " ".join(tables))
    legend = " ".join(text for word, text in LEGEND.items() if word in words)
    notes = [note for line in lines for note in _notes(line, is_mixed=is_mixed)]
    below = "\n".join(textwrap.fill(note, width, subsequent_indent=GAP) for note in notes)
    parts = [textwrap.fill(title, width), *tables, below, textwrap.fill(legend, width)]
    return "\n\n".join(part for part in parts if part)


def heading(key: str) -> tuple[str, str]:
    """Split the name of a figure into words and a unit: `join_p50_us` into `join p50` and `µs`."""
    if key in HEADINGS:
        return HEADINGS[key]
    for part, unit in UNITS.items():
        before, found, after = f"_{key}_".partition(f"_{part}_")
        if found:
            per = "per" if after in ("node_", "link_", "join_") else ""
            return _words(f"{before} {per} {after}"), unit
    return _words(key), "count"


def _words(key: str) -> str:
    return " ".join(key.replace("_", " ").replace("cpu", "CPU").split())


def _figures(line: Mapping[str, Any]) -> dict[str, Any]:
    if "numbers" in line:
        return dict(line["numbers"])
    if "reason" in line:
        return {}
    return {
        key: value
        for key, value in line.items()
        if key not in NO_FIGURES and isinstance(value, int | float | str)
    }


def _notes(line: Mapping[str, Any], *, is_mixed: bool) -> Iterator[str]:
    """Yield why the line has no figures, and those of its values that fit no cell."""
    labels = ("benchmark", *LABELS) if is_mixed else LABELS
    subject = ", ".join(line[key] for key in labels if key in line)
    for key, value in line.items():
        if key in ("reason", "unfinished"):
            yield f"{subject}: {value}"
        elif "numbers" not in line and key not in NO_FIGURES and isinstance(value, dict | list):
            yield f"{subject}, {key}: {_text(value)}"


def _text(value: object) -> str:
    match value:
        case None:
            return "not done"
        case bool():
            return "yes" if value else "no"
        case int() | float():
            return f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 4):.3g}"
        case dict():
            return ", ".join(f"{_words(key)} ({_text(x)})" for key, x in value.items()) or "none"
        case list():
            return ", ".join(map(_text, value))
    return str(value)


def _groups(lines: Lines) -> Sequence[Lines]:
    """Group the lines of a benchmark that compare systems, or that share their figures."""
    groups: list[list[Mapping[str, Any]]] = []
    for line in filter(_figures, lines):
        keys = _figures(line).keys()
        for group in groups:
            known = _figures(group[0]).keys()
            is_alike = "numbers" in line or keys <= known or known <= keys
            if is_alike and group[0]["benchmark"] == line["benchmark"]:
                group.append(line)
                break
        else:
            groups.append([line])
    return groups


def _tables(lines: Lines, corner: str, width: int) -> list[str]:
    """Give each line a row, or a column if that needs fewer tables at this width."""
    rows = [_figures(line) for line in lines]
    headings = {}
    for row in rows:
        for key, value in row.items():
            headings[key] = (_words(key), "") if isinstance(value, bool | str) else heading(key)
    cells = [[_text(row.get(key, "-")) for key in headings] for row in rows]
    labels = [key for key in LABELS if any(key in line for line in lines)]

    names = [
        _column(corner if key == "case" else "", "", [x.get(key, "") for x in lines], "<")
        for key in labels
    ]
    figures = [_column(*x, [row[i] for row in cells]) for i, x in enumerate(headings.values())]
    line_per_row = _split(names, figures, width)

    names = [
        _column(corner, "", [name for name, _ in headings.values()], "<"),
        _column("", "", [unit for _, unit in headings.values()], "<"),
    ]
    figures = [
        _column(line["case"], line.get("system", line.get("tree", "")), row)
        for line, row in zip(lines, cells, strict=True)
    ]
    return min(line_per_row, _split(names, figures, width), key=len)


def _column(title: str, subtitle: str, cells: Sequence[str], align: str = ">") -> Column:
    """Return a column that is just wide enough, with its title wrapped to about three lines."""
    width = max(len(title) // 3 + 1, *map(len, [*title.split(), subtitle, *cells]))
    head = textwrap.wrap(title, width, break_on_hyphens=False) + subtitle.splitlines()
    return [f"{text:{align}{width}}" for text in (*head, "-" * width, *cells)]


def _split(names: list[Column], figures: list[Column], width: int) -> list[str]:
    """Spread the figures over as many tables as the width needs. Each begins with the names."""
    tables = [[*names, figures[0]]]
    for column in figures[1:]:
        if len(GAP.join(x[0] for x in (*tables[-1], column))) > width:
            tables.append([*names])
        tables[-1].append(column)
    return [_side_by_side(columns) for columns in tables]


def _side_by_side(columns: list[Column]) -> str:
    height = max(map(len, columns))
    padded = [[" " * len(column[0])] * (height - len(column)) + column for column in columns]
    return "\n".join(GAP.join(row).rstrip() for row in zip(*padded, strict=True))
