"""The random worlds that have found a fault. Add each new find here.

A change of the engine can give a seed another history. So also write a scenario with explicit
steps, once the cause is known.
"""

import pytest

from crdtpubsub.sim import Violation
from tests.sim.random_worlds import WORLDS

MENDED = [
    ("members", 3144, "a late frame after a purge repeats no message"),
    ("sharded", 1030, "a publication for an owner that forgot the publisher is unknown"),
    ("work", 36, "messages that overtake a welcome are resent"),
    ("work", 112, "holes in both directions cause no storm"),
    ("work", 124, "messages for a purged sharded peer do not wait for anti-entropy"),
    ("work", 847, "a job for an owner that forgot the publisher is unknown"),
    ("subscriptions", 55, "a subscriber outlasts a lost node info"),
    ("subscriptions", 57, "a subscriber outlasts a lost node info"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed", "claim"), MENDED)
def test_world_that_found_a_fault_holds(kind, seed, claim):
    WORLDS[kind](seed)


@pytest.mark.slow
@pytest.mark.xfail(
    strict=True,
    raises=pytest.RaisesExc(Violation, match="only one node has it"),
    reason="After a kill of its owner behind a broker, a job has one copy until its keeper adopts "
    "it. An outage of the keeper's broker connection starts that wait of `resume_s` again.",
)
@pytest.mark.parametrize("seed", [1073, 1124])
def test_job_whose_owner_is_killed_behind_a_broker_gets_a_second_copy(seed):
    WORLDS["jobs"](seed)
