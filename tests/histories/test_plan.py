"""Plans are repeatable and short, and some seeds reach every kind of step."""

import pytest

from tests.histories.plan import OWN_FAULTS, ROUND_S, TRANSPORTS, faults_of, make_plan

COMBINED = {"full_buffer", "cold_start", "split", "cut_off_start", "seed_restart"}
"""These faults consist of steps of other kinds."""


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_plans(transport):
    plans = [make_plan(transport, seed) for seed in range(1, 31)]
    assert plans[0] == make_plan(transport, 1)
    steps = [step for plan in plans for steps in plan.rounds for step in steps]
    kinds = {step.kind for step in steps} - {"start", "script", "flood", "send_work"}
    assert kinds == {*faults_of(transport)} - COMBINED
    assert max(step.at_s + step.lasting_s for step in steps) <= ROUND_S + 0.001
    for plan in plans:
        assert any(step.kind in OWN_FAULTS[transport] for step in plan.rounds[-1])
