"""Limits on the Python calls of three operations, which do not depend on machine load."""

import pytest

from benchmarks import calls

CALLS_MAX = {"join": 200, "message": 80, "subscribe": 451}
IDLE_TURN_CALLS = 34
"""The scheduler decides whether an I/O thread takes a second turn during `subscribe`."""


@pytest.mark.slow
@pytest.mark.net
def test_join_and_message_stay_within_their_call_limits() -> None:
    costs = calls.measure()
    for name, limit in CALLS_MAX.items():
        counted = costs[name].calls
        has_idle_turn = name == "subscribe" and counted.count("IOThread.turn") > 1
        allowed = limit + IDLE_TURN_CALLS if has_idle_turn else limit
        assert len(counted) <= allowed, f"{name}: {' '.join(counted)}"
        assert len(costs[name].threads) > 1, "the far side was not counted"
    assert "Subscription.get" in costs["message"].calls
