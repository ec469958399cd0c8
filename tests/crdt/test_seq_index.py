"""`SeqIndex` checked against a plain dict, and its checksums against recomputation."""

import gc
from itertools import chain, combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._crdt import seq_index as module
from crdtpubsub._crdt.delta import Extra
from crdtpubsub._crdt.seq_index import PAGE_SEQS, SeqIndex
from tests.crdt.planted import PLANTED, caught_by
from tests.crdt.strategies import expand, flatten

M64 = (1 << 64) - 1

# Few pages, near their edges, and one far away: `within` must not walk to it.
numbers = st.one_of(
    st.integers(1, 60),
    st.integers(PAGE_SEQS - 3, PAGE_SEQS + 3),
    st.integers(2 * PAGE_SEQS - 2, 3 * PAGE_SEQS),
    st.integers(10**12, 10**12 + 5),
)
steps = st.lists(st.tuples(numbers, st.integers(0, 3)), max_size=120)
spans = st.lists(st.tuples(numbers, st.integers(1, 600)), max_size=4)


def seqs_of(parts: list[tuple[int, int]]) -> set[int]:
    return {b for lo, width in parts for b in range(lo, lo + width)}


def recount(live: dict[int, int]) -> int:
    return sum(module.mix(b, v) for b, v in live.items()) & M64


def compare(seqs: SeqIndex, live: dict[int, int], asked: set[int]) -> None:
    ranges = flatten(asked)
    extras = {b: Extra(v, "", b"") for b, v in live.items() if v}
    assert len(seqs) == len(live)
    assert seqs.sum == recount(live)
    assert list(seqs.within(ranges)) == sorted(asked & live.keys())
    assert seqs.sum_within(ranges, extras) == recount({b: live[b] for b in asked & live.keys()})
    assert seqs.sum_within((1, 1 << 62), extras) == seqs.sum
    entries = dict[str, dict[str, int]]()
    for seq in seqs.within(ranges):
        channel, client = seqs.get(seq) or ("", "")
        entries.setdefault(channel, {})[client] = seq
    assert seqs.entries(ranges) == entries


@given(st.integers(1, (1 << 62) - PAGE_SEQS), st.integers(1, PAGE_SEQS))
def test_hash_of_sequential_entries_is_the_sum_of_each(first: int, seqs: int) -> None:
    live = dict.fromkeys(range(first, first + seqs), 0)
    assert module.mix_run(first, seqs) & M64 == recount(live)


@given(
    st.one_of(st.integers(1, 40), st.integers(PAGE_SEQS - 9, PAGE_SEQS + 9)),
    st.lists(st.integers(0, 3), min_size=1, max_size=40),
    st.sampled_from([1, 9, 20]),
    st.sets(numbers, max_size=60),
    spans,
)
def test_sequential_entries_are_stored_as_if_one_by_one(
    first: int, kinds: list[int], times: int, before: set[int], asked: list[tuple[int, int]]
) -> None:
    """Each entry is gone, in the one channel, in the other, or has a version."""
    kinds *= times
    seqs, one_by_one, live = SeqIndex(), SeqIndex(), dict[int, int]()
    for seq in before - set(range(first, first + len(kinds))):
        for each in (seqs, one_by_one):
            each.put(seq, ("c", "u"), 0)
        live[seq] = 0
    run: list[str | None] = []
    versions: dict[int, Extra] = {}
    for seq, kind in enumerate(kinds, first):
        run += (f"c{kind % 2}", f"u{seq}") if kind else (None, None)
        if kind:
            live[seq] = 5 if kind == 3 else 0
            one_by_one.put(seq, (f"c{kind % 2}", f"u{seq}"), live[seq])
        if kind == 3:
            versions[seq] = Extra(5, "", b"")
    seqs.put_run(first, run, versions)
    for each in (seqs, one_by_one):
        compare(each, live, seqs_of(asked))
    everything = (1, 1 << 62)
    assert seqs.entries(everything) == one_by_one.entries(everything)
    for seq in live:
        seqs.remove(seq, live[seq])
    assert (len(seqs), seqs.sum) == (0, 0)


@given(steps, spans)
def test_pages_are_a_dict_with_sums(
    turns: list[tuple[int, int]], asked: list[tuple[int, int]]
) -> None:
    """Each step adds a missing seq, or sets the version of a live one; 3 removes the seq."""
    seqs, live = SeqIndex(), dict[int, int]()
    for seq, turn in turns:
        if seq not in live:
            seqs.put(seq, (f"c{seq % 7}", "" if seq % 3 else "u"), turn)
            live[seq] = turn
        elif turn < 3:
            seqs.set_version(seq, live[seq], turn)
            live[seq] = turn
        else:
            seqs.remove(seq, live.pop(seq))
    compare(seqs, live, seqs_of(asked))
    for seq in range(1, 70):
        key = (f"c{seq % 7}", "" if seq % 3 else "u")
        assert seqs.get(seq) == (key if seq in live else None)


@given(st.permutations(range(40)), st.permutations(range(40)))
def test_page_changes_its_representation_and_keeps_its_entries(
    coming: list[int], going: list[int]
) -> None:
    """A page has a list above 24 entries, a dict below 12, and disappears when it is empty."""
    seqs, live = SeqIndex(), dict[int, int]()
    base = 3 * PAGE_SEQS
    everything = expand((1, 5 * PAGE_SEQS))
    for offset in coming:
        seqs.put(base + offset, (f"c{offset}", "u"), offset % 2)
        live[base + offset] = offset % 2
    compare(seqs, live, everything)
    for offset in going:
        assert seqs.get(base + offset) == (f"c{offset}", "u")
        seqs.remove(base + offset, live.pop(base + offset))
        assert seqs.get(base + offset) is None
        assert seqs.sum == recount(live)
        assert list(seqs.within((1, 1 << 40))) == sorted(live)
    assert seqs.sum == 0
    assert len(seqs) == 0
    assert not seqs._pages


def check_the_sum_is_not_linear() -> None:
    """{1, 4} and {2, 3}, and a version moved from one seq to another, have unequal sums."""
    dots = [(b, v) for b in range(1, 13) for v in range(3)]
    sums = [(module.mix(*p) + module.mix(*q)) & M64 for p, q in combinations(dots, 2)]
    assert len(set(sums)) == len(sums)


def test_the_sum_is_not_linear() -> None:
    check_the_sum_is_not_linear()


@pytest.mark.parametrize("bulk", [False, True])
def test_garbage_collector_skips_full_pages(
    bulk: bool,
) -> None:
    """Scanning a million memberships would stop the application for 40 ms."""
    seqs, first, many = SeqIndex(), PAGE_SEQS, 4 * PAGE_SEQS
    live = dict.fromkeys(range(first, first + many), 0)
    for at in range(0, many, 100):
        names = [("room", f"client-{n}") for n in range(at, min(many, at + 100))]
        if bulk:
            seqs.put_run(first + at, [*chain.from_iterable(names)], {})
        else:
            for seq, key in enumerate(names, first + at):
                seqs.put(seq, key, 0)
    gc.collect()
    walked = [page for page in seqs._pages.values() if gc.is_tracked(page.dense)]
    assert len(seqs._pages) == 4
    assert not walked
    for seq in [first, first + 300, *range(first + 512, first + 760)]:
        seqs.remove(seq, 0)
        del live[seq]
    compare(seqs, live, set(live))


@pytest.mark.parametrize("bug", caught_by("sums"))
def test_planted_bug_in_the_sum_is_caught(bug: str) -> None:
    with PLANTED[bug](), pytest.raises(AssertionError):
        check_the_sum_is_not_linear()
