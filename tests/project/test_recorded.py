"""The figures of the pages are those of the recorded run."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks.pages import BEGIN, END, block, headlines
from benchmarks.record import PERFORMANCE, README, RECORDED


@pytest.mark.parametrize(("page", "figures"), [(PERFORMANCE, block), (README, headlines)])
def test_the_figures_are_those_that_were_recorded(
    page: Path, figures: Callable[[Path], str]
) -> None:
    shown = page.read_text("utf-8").partition(BEGIN)[2].partition(END)[0]
    assert shown == figures(RECORDED), "run: python -m benchmarks.record --pages"
