"""Real runs obey all rules, and the judge notices planted bugs and damaged histories."""

from dataclasses import replace

import pytest

from tests.chaos.helpers import NEEDS_NAMESPACES
from tests.conftest import scaled
from tests.histories import records
from tests.histories.damage import unnoticed_damages
from tests.histories.driver import run_plan
from tests.histories.judge import judge
from tests.histories.plan import ROUNDS, TRANSPORTS, Step, make_plan
from tests.histories.planted import PLANTED

pytestmark = [pytest.mark.net, pytest.mark.nightly, pytest.mark.timeout(600)]

ONE_ROUND = ("local", "nats", "sentinel", "cluster")
"""These share most of their code with another transport. The last round has their own faults."""
FLOODS = tuple(Step(at_s, "flood", (f"h{at_s}",)) for at_s in range(5))
"""A round without faults, in which the shortest queues overflow."""


@pytest.mark.parametrize("seed", range(1, 1 + scaled(1)))
@pytest.mark.parametrize(
    "transport",
    [pytest.param(each, marks=NEEDS_NAMESPACES if each == "netns" else ()) for each in TRANSPORTS],
)
def test_run_obeys_all_rules(transport, seed, tmp_path):
    rounds = 1 if transport in ONE_ROUND else ROUNDS
    run_plan(make_plan(transport, seed, rounds), tmp_path)
    history = records.load(tmp_path)
    verdict = judge(history)
    print(verdict.summary())
    assert not verdict.violations, f"{tmp_path}\n{verdict.details()}"
    assert unnoticed_damages(history) == []


@pytest.mark.parametrize(
    "bugs",
    [
        ("a failed job counts as finished", "a gap is never marked"),
        ("a recalled job stays in its queue", "a gap is marked behind later messages"),
    ],
    ids=" and ".join,
)
def test_planted_bugs_are_noticed(bugs, tmp_path):
    """The two bugs of a run break different rules."""
    start = make_plan("local", seed=1, rounds=0)
    rounds = (*start.rounds, FLOODS)
    run_plan(replace(start, rounds=rounds, bugs=bugs, patience_s=3), tmp_path)
    verdict = judge(records.load(tmp_path))
    for bug in bugs:
        _, rules = PLANTED[bug]
        assert rules & {*verdict.violations}, f"{bug}: {verdict.summary()}"
