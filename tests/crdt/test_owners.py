"""Only its owner adds a member, and only members of known owners are stored."""

import pytest

from crdtpubsub._crdt.delta import Delta, Extra
from crdtpubsub._crdt.memberset import MemberSet, SeqsClaimed
from crdtpubsub.names import DECLARATION
from tests.crdt.planted import PLANTED, caught_by
from tests.crdt.strategies import (
    A,
    B,
    absorb,
    canonical,
    channel_names,
    check_indexes,
    entries,
    join,
    members,
    remove,
    trio,
)


def test_only_the_owner_adds_its_members() -> None:
    mine = MemberSet(A)
    mine.join("x", "u", meta=b"1")
    before = canonical(mine)
    with pytest.raises(SeqsClaimed):
        mine.merge(Delta(A, (1, 3), {"x": {"u": 1}}))
    mine.merge(Delta(A, (1, 2), {"x": {"u": 1}}, {1: Extra(9, "g", b"forged")}))
    mine.merge(Delta(A, (), {}))
    _, tell, pull = mine.merge_live(A, (1, 9), {1: 9, 5: 0})
    assert (tell, pull) == ((), ())
    assert canonical(mine) == before
    mine.merge(Delta(A, (1, 2), {}))  # any node may remove
    mine.merge(Delta(A, (1, 2), {"y": {"w": 1}}))  # but only the owner adds
    assert not channel_names(mine)
    mine.check()


def test_reopened_scope_continues_the_sequence_numbers() -> None:
    old = MemberSet(A)
    delta = join(old, "x", "u")
    again = MemberSet(A, first_seq=old.next_seq)
    again.merge(delta)  # a late echo of the closed scope
    assert not members(again, "x")
    assert join(again, "x", "u").ranges == (2, 3)
    again.check()
    other = MemberSet(B)
    other.add_owner(A)
    other.merge(delta)
    other.merge(again.delta(A, again.seen(A)))
    assert entries(other, A) == {("x", "u", 2, Extra(0, "", b""))}


def test_members_of_unknown_owners_are_ignored() -> None:
    mine, other = MemberSet(A), MemberSet(B)
    delta = join(other, "x", "u")
    assert not mine.merge(delta).touched
    assert mine.merge_live(B, (1, 2), {1: 0})[1:] == ((), ())
    assert list(mine.owners()) == [A]
    assert not channel_names(mine)


def test_reconnected_owner_has_no_old_members() -> None:
    """The owner reconnects before its old entries are swept."""
    sets = trio()
    for channel in "xyz":
        sets[A].merge(join(sets[B], channel, "u"))
    gone = sets[A].detach(B)
    assert gone is not None
    sets[A].add_owner(B)
    assert not members(sets[A], "x")
    sets[A].merge(join(sets[B], "y", "v"))
    while not sets[A].sweep(gone, 1):
        pass
    assert members(sets[A], "y") == {(B, "v")}
    check_indexes(sets[A])
    assert canonical(absorb(sets[A], sets[B]))[B] == canonical(sets[B])[B]


def test_removed_declaration_counts_as_a_change() -> None:
    """Without `touched` the removal of a channel without members is not reported."""
    sets = trio()
    declared = join(sets[A], "x", DECLARATION)
    sets[B].merge(declared)
    change = sets[B].merge(remove(sets[A], A, declared))
    assert change.touched
    assert not change


@pytest.mark.parametrize("bug", caught_by("return before the sweep"))
def test_planted_bug_in_the_reconnect_is_caught(bug: str) -> None:
    with PLANTED[bug](), pytest.raises(AssertionError):
        test_reconnected_owner_has_no_old_members()
