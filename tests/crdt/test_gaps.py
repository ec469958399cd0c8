"""A set that missed many deltas stays bounded and can be repaired."""

import pytest

from crdtpubsub._crdt.intervals import contains, difference
from crdtpubsub._crdt.memberset import RANGES_MAX, MemberSet
from tests.crdt.planted import PLANTED, caught_by
from tests.crdt.strategies import A, B, canonical, entries, join


def test_set_with_too_many_gaps_stays_bounded() -> None:
    owner, late = MemberSet(A), MemberSet(B)
    late.add_owner(A)
    deltas = [join(owner, "x", f"u{n}") for n in range(3 * RANGES_MAX)]
    for delta in deltas[2::2]:
        late.merge(delta)
        late.check()
    assert len(late.seen(A)) <= 2 * RANGES_MAX
    assert late.size(A) == RANGES_MAX - 1
    assert all(contains(late.seen(A), b) for _, _, b, _ in entries(late, A))
    late.merge(owner.delta(A, owner.seen(A)))
    assert canonical(late)[A] == canonical(owner)[A]


def test_repair_in_parts_makes_progress_despite_many_gaps() -> None:
    """The first part opened one range too many, was dropped, and was requested again forever."""
    owner, late = MemberSet(A), MemberSet(B)
    late.add_owner(A)
    deltas = [join(owner, "x", f"u{n}") for n in range(300)]
    for delta in deltas[100::2]:
        late.merge(delta)
    for _ in range(400):
        missing = difference(owner.seen(A), late.seen(A))
        if not missing:
            break
        part = owner.prefix(A, missing, 3)
        assert late.merge(owner.delta(A, part)).touched, "no progress"
    assert canonical(late)[A] == canonical(owner)[A]


@pytest.mark.parametrize("bug", caught_by("many gaps"))
def test_planted_bug_in_the_limit_is_caught(bug: str) -> None:
    with PLANTED[bug](), pytest.raises(AssertionError):
        test_set_with_too_many_gaps_stays_bounded()


@pytest.mark.parametrize("bug", caught_by("repair in parts"))
def test_planted_bug_in_the_repair_is_caught(bug: str) -> None:
    with PLANTED[bug](), pytest.raises(AssertionError):
        test_repair_in_parts_makes_progress_despite_many_gaps()
