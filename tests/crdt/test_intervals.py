"""Ranges of sequence numbers, checked against Python's sets."""

from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._crdt import intervals
from tests.crdt.strategies import expand, flatten, seq_sets

seqs = seq_sets()


@given(seqs)
def test_ranges_represent_their_set(a: set[int]) -> None:
    ranges = flatten(a)
    assert intervals.is_ranges(ranges)
    assert expand(ranges) == a
    assert intervals.count(ranges) == len(a)
    assert intervals.top(ranges) == max(a, default=0) + 1
    assert [b for b in range(45) if intervals.contains(ranges, b)] == sorted(a)


@given(st.lists(st.integers(1, 40)))
def test_numbers_in_any_order_make_the_ranges_of_their_set(given: list[int]) -> None:
    assert intervals.from_seqs(given) == flatten(set(given))


@given(seqs, seqs)
def test_union_intersection_and_difference_are_those_of_sets(a: set[int], b: set[int]) -> None:
    x, y = flatten(a), flatten(b)
    assert intervals.union(x, y) == flatten(a | b)
    assert intervals.intersection(x, y) == flatten(a & b)
    assert intervals.difference(x, y) == flatten(a - b)


@given(seqs, seqs)
def test_equal_sets_are_equal_tuples_however_they_were_made(a: set[int], b: set[int]) -> None:
    x, y = flatten(a), flatten(b)
    both = intervals.union(intervals.difference(x, y), intervals.intersection(x, y))
    assert both == x


@given(st.lists(st.integers(-2, 20), max_size=6))
def test_only_sorted_pairs_are_valid_ranges(flat: list[int]) -> None:
    shaped = len(flat) % 2 == 0 and flat == sorted(set(flat)) and all(n >= 1 for n in flat)
    assert intervals.is_ranges(tuple(flat)) == shaped


@given(seqs, seqs)
def test_union_in_place_is_that_of_sets_and_reports_growth(a: set[int], b: set[int]) -> None:
    bounds = list(flatten(a))
    assert intervals.union_in_place(bounds, flatten(b)) == bool(b - a)
    assert tuple(bounds) == flatten(a | b)
