"""Mutation tests: each planted bug must fail a short, repeatable check."""

from collections.abc import Callable

import pytest

from tests.crdt.machine import ClippedAgainstJournal, MembersAgainstTextbook
from tests.crdt.planted import NOT_BY_TEXTBOOK, PLANTED
from tests.crdt.walk import walks

SEEDS = 200

CHECKS: dict[str, Callable[[], None]] = {
    "against the textbook": lambda: walks(MembersAgainstTextbook, SEEDS),
    "clipped": lambda: walks(ClippedAgainstJournal, SEEDS // 4),
}


@pytest.mark.nightly  # other tests run the same checks in fewer steps
@pytest.mark.parametrize("check", CHECKS)
def test_without_a_planted_bug_every_check_passes(check: str) -> None:
    CHECKS[check]()


@pytest.mark.parametrize("bug", [bug for bug in PLANTED if bug not in NOT_BY_TEXTBOOK])
def test_a_planted_bug_is_caught(bug: str) -> None:
    with PLANTED[bug](), pytest.raises(AssertionError):
        CHECKS["against the textbook"]()
