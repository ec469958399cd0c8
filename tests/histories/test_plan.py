"""Plans are repeatable and short, and twenty seeds reach every kind of step."""

from __future__ import annotations

import pytest

from tests.histories.plan import FAULTS, SECONDS, TRANSPORTS, make_plan

STEPS = {"start", "script", "pause", "kill", "drain", "reset", "cut", "flood", "end_meetings"}


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_plans(transport: str) -> None:
    plans = [make_plan(transport, seed) for seed in range(1, 21)]
    assert plans == [make_plan(transport, seed) for seed in range(1, 21)]
    steps = [step for plan in plans for step in plan.steps]
    broker_steps = {*FAULTS[transport]} - {*FAULTS["mesh"]}
    assert {step.kind for step in steps} == STEPS | broker_steps
    assert max(step.at_s + step.lasting_s for step in steps) < SECONDS + 4
