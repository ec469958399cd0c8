"""Plans are repeatable and short, and twenty seeds reach every kind of step."""

from dataclasses import replace

import pytest

from tests.histories.plan import FAULTS, SECONDS, SHORT_OUTAGES, TRANSPORTS, make_plan
from tests.histories.settings import HOSTS

STEPS = {"start", "script", "pause", "kill", "drain", "flood", "end_meetings"}
PROXY_STEPS = {"reset", "cut", "send_work", *SHORT_OUTAGES}


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_plans(transport: str) -> None:
    plans = [make_plan(transport, seed) for seed in range(1, 21)]
    assert plans == [make_plan(transport, seed) for seed in range(1, 21)]
    steps = [step for plan in plans for step in plan.steps]
    own_steps = {*FAULTS[transport]} - {*FAULTS["mesh"]}
    proxy_steps = set() if transport == "local" else PROXY_STEPS
    assert {step.kind for step in steps} == STEPS | proxy_steps | own_steps
    assert max(step.at_s + step.lasting_s for step in steps) < SECONDS + 4


@pytest.mark.parametrize("transport", [each for each in TRANSPORTS if each != "local"])
@pytest.mark.parametrize("is_distant", [False, True])
def test_each_plan_with_proxies_begins_with_short_outages_and_a_drain(
    transport: str, is_distant: bool
) -> None:
    for seed in range(1, 21):
        steps = make_plan(transport, seed, is_distant=is_distant).steps
        faults = [step for step in steps if step.kind not in ("start", "script", "send_work")]
        assert {step.kind for step in faults[:2]} <= {*SHORT_OUTAGES}
        assert faults[2].kind == "short_outage_and_drain"
        assert all(0.1 <= step.lasting_s <= 1.5 for step in faults[:3])


def test_throttled_plan_differs_only_in_its_throttled_host() -> None:
    plans = {seed: make_plan("mesh", seed, is_throttled=True) for seed in range(1, 21)}
    assert {plan.throttled_host for plan in plans.values()} == {*HOSTS}
    for seed, plan in plans.items():
        assert replace(plan, throttled_host=None) == make_plan("mesh", seed)
