"""The figures of the pages are those of the recorded run."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks.record import PERFORMANCE, README, RECORDED
from benchmarks.report.pages import BEGIN, END, block, headlines


@pytest.mark.parametrize(("page", "figures"), [(PERFORMANCE, block), (README, headlines)])
def test_pages_match_the_recorded_run(page: Path, figures: Callable[[Path], str]) -> None:
    shown = page.read_text("utf-8").partition(BEGIN)[2].partition(END)[0]
    assert shown == figures(RECORDED), "run: python -m benchmarks.record --pages"
