"""Fill the templates of docs/performance.md and of the README with the recorded figures.

The template of a page is `PAGE.in`, beside this file. Its placeholders are:

    {benchmark; case; key}           a figure of crdtpubsub
    {benchmark; case; system.key}    a figure of another system
    {benchmark; case; key/1000}      the figure divided by 1,000
    {name}                           a string from `_texts`

Missing figures are shown as a dash.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.output import Lines
from benchmarks.report.table import DETAILS, HEADLINES, machine, number, summary, versions
from benchmarks.systems.registry import OURS

BEGIN, END = "<!-- performance:begin -->\n", "<!-- performance:end -->\n"
MISSING: Final = "—"

Figures = Mapping[str, float | None]
"""The recorded figures, by the names of their placeholders."""


def rewritten(text: str, figures: str) -> str:
    """Return the page with `figures` between its markers."""
    before, begin, rest = text.partition(BEGIN)
    _, end, after = rest.partition(END)
    assert begin, f"the page has no {BEGIN.strip()}"
    assert end, f"the page has no {END.strip()}"
    return before + begin + figures + end + after


def figures_in(into: Path) -> Figures:
    """Return the figures of the files in `into`."""
    figures = {}
    for line in (*_all(into), *_peers(into)):  # a case that two parts measure agrees with the table
        system = "" if line.get("system", OURS) == OURS else f"{line['system']}."
        for key, value in line.get("numbers", line).items():
            figures[f"{line['benchmark']}; {line['case']}; {system}{key}"] = value
    return figures


def filled(page: str, into: Path) -> str:
    """Return the generated text of the page with that file name, from the lines in `into`."""
    texts = _texts(_all(into), _peers(into))
    figures = figures_in(into)

    def fill(field: re.Match[str]) -> str:
        if field["name"] in texts:
            return texts[field["name"]] or MISSING
        value = figures.get(field["name"])
        return MISSING if value is None else number(value / int(field["divisor"] or 1))

    template = Path(__file__).with_name(f"{page}.in").read_text("utf-8")
    return re.sub(r"\{(?P<name>[^}]+?)(/(?P<divisor>\d+))?\}", fill, template)


def _texts(lines: Lines, peers: Lines) -> dict[str, str]:
    def total(suffix: str) -> str:
        figures = (figure for line in lines for figure in line.get("numbers", line).items())
        counts = [value for key, value in figures if key.endswith(suffix)]
        return f"{sum(counts):,.0f}" if counts else ""

    def runs(benchmark: str) -> str:
        counts = (len(line.get("runs", ())) for line in peers if line["benchmark"] == benchmark)
        return str(max(counts, default=""))

    return {
        "machine": machine(lines),
        "versions": versions(lines),
        "comparison": summary(peers, (*HEADLINES, *DETAILS)),
        "runs": runs("latency"),
        "formation runs": runs("formation"),
        "lost": total("lost"),
        "false downs": total("false_downs"),
    }


def _all(into: Path) -> Lines:
    return _read(sorted(into.glob("*.jsonl")))


def _peers(into: Path) -> Lines:
    return _read([*into.glob("headlines.jsonl"), *into.glob("details.jsonl")])


def _read(paths: Iterable[Path]) -> list[dict[str, Any]]:
    return [json.loads(line) for path in paths for line in path.read_text("utf-8").splitlines()]
