"""The figures of the pages are those of the recorded run."""

from pathlib import Path

import pytest

from benchmarks.record import PAGES, PARTS, RECORDED
from benchmarks.report.pages import BEGIN, END, MISSING, figures_in, filled
from benchmarks.report.plots import plots

REGENERATE = "run: python -m benchmarks.record --pages"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_pages_match_the_recorded_run(page: Path) -> None:
    shown = page.read_text("utf-8").partition(BEGIN)[2].partition(END)[0]
    assert shown == filled(page.name, RECORDED), REGENERATE
    assert MISSING not in shown, "a part failed, or the template names a figure that none records"


def test_plots_match_the_recorded_run() -> None:
    for plot in plots(figures_in(RECORDED)):
        drawn = (RECORDED / f"{plot.name}.svg").read_text("utf-8")
        assert f"<desc>{plot.describe()}</desc>" in drawn, REGENERATE
        assert all(len(panel.values) > 1 for panel in plot.panels), "a part failed"


def test_every_recorded_file_belongs_to_a_part() -> None:
    assert {path.stem for path in RECORDED.glob("*.jsonl")} == set(PARTS)
