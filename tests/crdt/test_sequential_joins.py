"""The fast path for joins of one owner that arrive in sequence."""

import copy

import pytest

from crdtpubsub._crdt import admission
from tests.crdt.strategies import A, canonical, check_indexes, join, sequential_joins


def test_sequential_joins_merge_as_if_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    a, template, delta = sequential_joins()
    changes = []
    for least in (2, 99):
        monkeypatch.setattr(admission, "BULK_MIN", least)
        assert (admission.dense_keys(template.seen(A), delta) is None) is (least == 99)
        b = copy.deepcopy(template)
        changes.append(b.merge(delta))
        assert canonical(b)[A] == canonical(a)[A]
        check_indexes(b)
        assert not b.merge(delta).touched, "the second time it is nothing new"
    assert changes[0] == changes[1]
    assert len(changes[0].joined) == 3, "a declaration is no member"


def test_unwatched_joins_report_only_their_channel() -> None:
    _, b, delta = sequential_joins()
    b.watched = {"z"}
    change = b.merge(delta)
    assert [row[:2] for row in change.joined] == [("z", "u")]
    assert change.channels == ["x", "y"]
    assert change


def test_newer_join_replaces_the_older_one_of_its_client() -> None:
    """The removal of the older one has not arrived yet."""
    a, b, _ = sequential_joins()
    a.end("x", "u")
    for channel in ("x", "y", "w"):
        join(a, channel, "u" if channel == "x" else "new")
    delta = a.delta(A, (3, a.next_seq))
    assert admission.dense_keys(b.seen(A), delta) is not None
    change = b.merge(delta)
    assert change.superseded == 1
    assert [row[:2] for row in change.removed] == [("x", "u")]
    check_indexes(b)
