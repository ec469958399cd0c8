"""The line that describes a run."""

import pytest

from tests.histories import records
from tests.histories.judge import judge
from tests.histories.synthetic import Builder, healthy_history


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


@pytest.mark.parametrize(
    ("lag_s", "has_fault", "is_starved"), [(2, False, True), (0.05, False, False), (2, True, False)]
)
def test_general_lag_without_a_fault_is_reported_as_starvation(lag_s, has_fault, is_starved):
    builder = Builder()
    builder.starve(30, lag_s)
    if has_fault:
        builder.add(records.DRIVER, records.Fault("broker_pause", 29, at=31))
    summary = judge(builder.build()).summary()
    assert summary.endswith("STARVED for 3 s, with a median lag of up to 2.0 s") == is_starved
    assert ("STARVED" in summary) == is_starved


def test_throttled_process_is_reported_with_its_lag_but_starves_no_run() -> None:
    builder = Builder()
    builder.throttle("h2")
    builder.add("h2", records.Stalled(30, at=32))
    builder.add_traffic(lagging="h2", until=30)
    summary = judge(builder.build()).summary()
    assert summary.startswith("throttled mesh seed 0: ok")
    assert summary.endswith("; h2 lagged by up to 20 s")
