"""Deltas merged in every order give the same members."""

import copy
from itertools import permutations

from crdtpubsub._crdt.delta import Delta, Extra
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub.names import DECLARATION, NodeId
from tests.crdt.strategies import (
    REPLICAS,
    A,
    B,
    C,
    canonical,
    channel_names,
    entries,
    join,
    members,
    remove,
    trio,
)


def _every_order(messages: list[Delta]) -> list[MemberSet]:
    results = []
    for order in permutations(messages):
        late = trio()[C]
        for message in order:
            late.merge(message)
        late.check()
        repeated = copy.deepcopy(late)
        for message in order:
            assert not repeated.merge(message).touched
        results.append(late)
    return results


def test_same_client_id_on_two_owners_is_two_members() -> None:
    sets = trio()
    a, b = join(sets[A], "x", "u"), join(sets[B], "x", "u")
    for delta in (a, b):
        sets[C].merge(delta)
    assert members(sets[C], "x") == {(A, "u"), (B, "u")}
    sets[C].merge(remove(sets[A], A, a))
    assert members(sets[C], "x") == {(B, "u")}


def test_removals_win_in_every_order_of_joins_and_removals() -> None:
    """Three owners join and another replica removes each member: every order of six deltas."""
    sets = trio()
    messages = []
    for node in REPLICAS:
        add = join(sets[node], "x", "u", meta=b"1")
        other = sets[B if node == A else A]
        other.merge(add)
        messages += [add, remove(other, node, add)]
    for order in permutations(messages):
        late = MemberSet(NodeId("d" * 32))
        for node in REPLICAS:
            late.add_owner(node)
        for message in order:
            late.merge(message)
        late.check()
        assert not channel_names(late)
        assert all(late.seen(node) == (1, 2) for node in REPLICAS)


def test_latest_update_wins_and_restores_no_removed_member() -> None:
    sets = trio()
    add = join(sets[A], "x", "u", meta=b"0")
    sets[B].merge(add)
    updates = [join(sets[A], "x", "u", meta=b"1"), join(sets[A], "x", "u", meta=b"2")]
    for late in _every_order([add, *updates]):
        assert entries(late, A) == {("x", "u", 1, Extra(2, "", b"2"))}
    removal = remove(sets[B], A, add)
    for late in _every_order([add, *updates, removal]):
        assert not members(late, "x")
    sets[A].merge(removal)
    again = join(sets[A], "x", "u", meta=b"3")
    for late in _every_order([add, *updates, removal, again]):
        assert entries(late, A) == {("x", "u", 2, Extra(0, "", b"3"))}


def test_channel_added_deleted_and_added_in_every_order() -> None:
    sets = trio()
    first = join(sets[A], "x", DECLARATION)
    sets[B].merge(first)
    delete = remove(sets[B], A, first)
    sets[A].merge(delete)
    second = join(sets[A], "x", DECLARATION)
    third = join(sets[B], "x", DECLARATION)
    one, *others = _every_order([first, delete, second, third])
    assert members(one, "x") == {(A, DECLARATION), (B, DECLARATION)}
    assert all(canonical(other) == canonical(one) for other in others)
    assert not list(one.listing(A))


def test_old_removal_keeps_a_new_membership() -> None:
    sets = trio()
    old = join(sets[A], "x", "u")
    sets[B].merge(old)
    delete = remove(sets[B], A, old)
    remove(sets[A], A, old)
    new = join(sets[A], "x", "u")
    assert new.ranges == (2, 3)
    for late in _every_order([old, delete, new]):
        assert entries(late, A) == {("x", "u", 2, Extra(0, "", b""))}
    sets[A].merge(delete)
    assert members(sets[A], "x") == {(A, "u")}
