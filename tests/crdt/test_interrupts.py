"""A KeyboardInterrupt at any place leaves a consistent set that the next call completes."""

import copy
from functools import partial

import pytest

from crdtpubsub._crdt.intervals import contains
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub.names import DECLARATION
from tests.crdt.planted import PLANTED, caught_by
from tests.crdt.strategies import A, B, canonical, check_indexes, entries, join, sequential_joins
from tests.support.interrupts import interrupted as interrupted_at

interrupted = partial(interrupted_at, spared=frozenset({"_rebuild", "check"}))


def _old_and_new() -> tuple[MemberSet, MemberSet]:
    """Return a set and an older copy: merging drops, replaces, updates and inserts members."""
    a, b = MemberSet(A), MemberSet(B)
    b.add_owner(A)
    for channel, client in (("x", "u"), ("y", "u"), ("z", "u")):
        b.merge(join(a, channel, client, meta=b"0"))
    b.merge(join(a, "z", "u", meta=b"1"))
    a.remove(A, (1, 3))
    for channel, client in (("y", "u"), ("w", "u"), ("w", DECLARATION)):
        join(a, channel, client, group="g", meta=b"2")
    join(a, "z", "u", meta=b"3")
    return a, b


def test_interrupt_anywhere_in_a_merge() -> None:
    """No entry loses its group and metadata at an unchanged version, which nothing would repair."""
    a, template = _old_and_new()
    delta = a.delta(A, a.seen(A))
    old, new = entries(template, A), entries(a, A)
    whole = copy.deepcopy(template)
    whole.merge(delta)
    at = 0
    while True:
        b = copy.deepcopy(template)
        broken = interrupted(at, lambda b=b: b.merge(delta))  # type: ignore[misc]
        check_indexes(b)
        assert entries(b, A) <= old | new, at
        live = {seq for _, _, seq, _ in entries(b, A)}
        unlisted = {1, 2}  # what A removed
        seen = {n for n in range(1, 10) if contains(b.seen(A), n)}
        assert seen - live <= unlisted, at
        b.merge(delta)
        assert canonical(b) == canonical(whole), at
        if not broken:
            return
        at += 1


@pytest.mark.parametrize("again", [False, True])
def test_interrupt_anywhere_in_a_join(again: bool) -> None:
    template = MemberSet(A)
    template.join("x", "other")
    if again:
        template.join("y", "u", group="g", meta=b"1")
    after = copy.deepcopy(template)
    after.join("y", "u", group="h", meta=b"2")
    at = 0
    while True:
        a = copy.deepcopy(template)
        broken = interrupted(at, lambda a=a: a.join("y", "u", group="h", meta=b"2"))  # type: ignore[misc]
        check_indexes(a)
        assert entries(a, A) in (entries(template, A), entries(after, A)), at
        a.join("y", "u", group="h", meta=b"2")
        (extra,) = (row[3] for row in a.listing(A) if row[0] == "y")
        assert (extra.group, extra.meta) == ("h", b"2")
        check_indexes(a)
        if not broken:
            return
        at += 1


def test_interrupt_anywhere_in_a_merge_of_sequential_joins() -> None:
    _, template, delta = sequential_joins()
    whole = copy.deepcopy(template)
    whole.merge(delta)
    at = 0
    while True:
        b = copy.deepcopy(template)
        broken = interrupted(at, lambda b=b: b.merge(delta))  # type: ignore[misc]
        check_indexes(b)
        assert entries(template, A) <= entries(b, A) <= entries(whole, A), at
        seen = {n for n in range(3, 10) if contains(b.seen(A), n)}
        assert seen - {seq for _, _, seq, _ in entries(b, A)} <= {4}, at
        b.merge(delta)
        assert canonical(b) == canonical(whole), at
        if not broken:
            return
        at += 1


def test_interrupt_anywhere_in_a_leave() -> None:
    template = MemberSet(A)
    template.join("x", "other")
    template.join("y", "u", group="g", meta=b"1")
    after = copy.deepcopy(template)
    assert after.end("y", "u") == 2
    at = 0
    while True:
        a = copy.deepcopy(template)
        broken = interrupted(at, lambda a=a: a.end("y", "u"))  # type: ignore[misc]
        check_indexes(a)
        assert entries(a, A) in (entries(template, A), entries(after, A)), at
        a.end("y", "u")
        assert canonical(a) == canonical(after)
        assert a.end("y", "u") == a.end("z", "u") == 0
        if not broken:
            return
        at += 1


def test_interrupt_anywhere_in_a_removal() -> None:
    template, _ = _old_and_new()
    at = 0
    while True:
        a = copy.deepcopy(template)
        broken = interrupted(at, lambda a=a: a.remove(A, (1, 99)))  # type: ignore[misc]
        check_indexes(a)
        assert entries(a, A) <= entries(template, A), at
        a.remove(A, (1, 99))
        assert not entries(a, A)
        check_indexes(a)
        if not broken:
            return
        at += 1


@pytest.mark.parametrize("bug", caught_by("interrupts"))
def test_planted_bug_in_the_recovery_is_caught(bug: str) -> None:
    with PLANTED[bug](), pytest.raises(AssertionError):
        test_interrupt_anywhere_in_a_merge()
