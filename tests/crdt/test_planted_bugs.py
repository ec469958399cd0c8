"""Mutation tests: each planted bug must fail a short, repeatable check."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.crdt import test_gaps, test_interrupts, test_owners, test_seq_index
from tests.crdt.machine import ClippedAgainstJournal, MembersAgainstTextbook
from tests.crdt.planted import PLANTED
from tests.crdt.walk import walks

SEEDS = 200

CHECKS: dict[str, Callable[[], None]] = {
    "against the textbook": lambda: walks(MembersAgainstTextbook, SEEDS),
    "clipped": lambda: walks(ClippedAgainstJournal, SEEDS // 4),
    "return before the sweep": test_owners.test_returned_owner_has_no_old_members,
    "sums": test_seq_index.check_the_sum_is_not_linear,
    "many gaps": test_gaps.test_set_with_too_many_gaps_stays_bounded,
    "repair in parts": test_gaps.test_repair_in_parts_makes_progress_despite_many_gaps,
    "interrupts": test_interrupts.test_interrupt_anywhere_in_a_merge,
}

NOT_BY_TEXTBOOK = {
    "the sum is linear": "sums",
    "the sum does not move with the version": "sums",
    "the limit on ranges is ignored": "many gaps",
    "no place is kept for the first part of a repair": "repair in parts",
    "the sweep drops the members of a readmitted owner": "return before the sweep",
    "an interrupted commit is left as it is": "interrupts",
}


@pytest.mark.nightly  # other tests run the same checks in fewer steps
@pytest.mark.parametrize("check", CHECKS)
def test_without_a_planted_bug_every_check_passes(check: str) -> None:
    CHECKS[check]()


@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_caught(bug: str) -> None:
    check = CHECKS[NOT_BY_TEXTBOOK.get(bug, "against the textbook")]
    with PLANTED[bug](), pytest.raises(AssertionError):
        check()
