"""The table of interest marks and an owner's versions equal a dictionary of sets."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._crdt.marks import (
    ARRAYS,
    GROUPS,
    LOG_MAX,
    NUMBERS_MAX,
    MarkTable,
    OwnMarks,
    mark_of,
    pack_marks,
    read_marks,
)

marks = st.sampled_from([0, 1, (1 << 18) - 1, 1 << 18, (1 << 18) + 1, 2**32 - 1]) | st.integers(
    0, 2**32 - 1
)
numbers = st.sampled_from([0, 1, 2, NUMBERS_MAX - 1])


@given(st.lists(st.tuples(st.sampled_from(["add", "discard", "sweep"]), marks, numbers)))
def test_table_equals_a_dictionary_of_sets(steps: list[tuple[str, int, int]]) -> None:
    table, model = MarkTable(), dict[int, set[int]]()
    for step, mark, number in steps:
        there = number in model.get(mark, set())
        if step == "add":
            assert table.add(mark, number) is not there
            model.setdefault(mark, set()).add(number)
        elif step == "discard":
            assert table.discard(mark, number) is there
            model.get(mark, set()).discard(number)
        else:
            place = 0
            while place < ARRAYS:
                place = table.sweep(frozenset((number,)), place, 1)
            for owners in model.values():
                owners.discard(number)
        assert {mark: table.owners(mark) for mark in model} == {
            mark: sorted(owners) for mark, owners in model.items()
        }
        assert len(table) == sum(map(len, model.values()))


@given(
    st.lists(st.tuples(st.sampled_from("abcde"), st.integers(0, 3), st.integers(1, 3))),
    st.integers(0, 12),
)
def test_changes_since_a_version_lead_to_the_present_marks(
    steps: list[tuple[str, int, int]], asked: int
) -> None:
    mine, kinds_of = OwnMarks(), dict[str, int]()
    states = {0: set[int](), 1: set[int]()}
    version = 1
    for channel, kinds, rise in steps:
        if kinds == mine.kinds(channel):
            continue
        version += rise
        mine.put(channel, kinds, version)
        kinds_of[channel] = kinds
        marked = {mark_of(name) for name, some in kinds_of.items() if some & 1}
        marked |= {mark_of(name, GROUPS) for name, some in kinds_of.items() if some & 2}
        states[version] = marked
    now = states[version]
    assert (mine.version, len(mine), mine.sum) == (version, len(now), sum(now))
    known = max(at for at in states if at <= min(asked, version))
    since, present, absent = mine.since(known)
    assert since == known
    # Also where something newer than `known` arrived first.
    for held in [states[at] for at in states if at >= known] if since else [set[int]()]:
        assert (held | set(read_marks(present))) - set(read_marks(absent)) == now


def test_channels_that_share_a_mark_keep_it_until_both_are_empty(monkeypatch) -> None:
    monkeypatch.setattr("crdtpubsub._crdt.marks.mark_of", lambda channel, grouped: len(channel))
    mine = OwnMarks()
    mine.put("ab", 1, 2)
    mine.put("cd", 1, 3)
    assert (len(mine), mine.version) == (1, 2)
    mine.put("ab", 0, 4)
    assert (len(mine), mine.version) == (1, 2)
    mine.put("cd", 0, 5)
    assert (len(mine), mine.version, mine.sum) == (0, 5, 0)


def test_peer_behind_the_log_gets_all_marks() -> None:
    mine = OwnMarks()
    for number in range(LOG_MAX + 2):
        mine.put(f"channel {number}", 1, number + 2)
    assert mine.since(2)[0] == 0
    assert len(mine.since(2)[1]) == 4 * (LOG_MAX + 2)
    since, present, absent = mine.since(3)
    assert (since, len(present), absent) == (3, 4 * LOG_MAX, b"")


def test_marks_are_spread_and_packed_alike_everywhere() -> None:
    assert pack_marks([mark_of("room"), 1]) == b"\0\0\0\x01" + mark_of("room").to_bytes(4)
    assert mark_of("room") != mark_of("room", GROUPS)
    places = Counter(mark_of(f"user:{n}") >> 18 for n in range(50_000))
    assert max(places.values()) < 20
