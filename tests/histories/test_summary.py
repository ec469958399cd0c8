"""The line that describes a run."""

import pytest

from tests.histories import records
from tests.histories.judge import judge
from tests.histories.synthetic import healthy_history


@pytest.mark.parametrize(
    ("cores", "ending"),
    [(0.05, " exits"), (1.12, "; SHARED the machine with programs that used 1.1 cores")],
)
def test_other_load_is_reported_but_is_no_stall(cores: float, ending: str) -> None:
    history = healthy_history()
    history[records.DRIVER].append(records.OtherLoad(cores))
    verdict = judge(history)
    assert verdict.summary().endswith(ending)
    assert not verdict.stalls
