"""Queue groups: round-robin order, and skipped members."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.engine.messaging.queue_groups import (
    GroupMember,
    RoundRobin,
)
from tests.protocol.engine.messaging.helpers import A, B, C, turns
from tests.support.costs import count_reachable


def take(
    turns: RoundRobin, members: tuple[GroupMember, ...], slow: frozenset[GroupMember] = frozenset()
) -> GroupMember:
    one = next(turns.order("jobs", "workers", members, load=slow.__contains__))
    turns.advance_past("jobs", "workers", one)
    return one


some_members = st.sets(
    st.tuples(st.sampled_from(("u", "v", "w", "x")), st.sampled_from((A, B, C))), min_size=1
).map(lambda members: tuple(sorted(members)))


@given(some_members, st.integers(0, 2**32), st.integers(1, 40))
def test_members_get_equal_shares(members: tuple[GroupMember, ...], seed: int, rounds: int) -> None:
    at = turns(seed)
    got = Counter(take(at, members) for _ in range(rounds))
    counts = [got[member] for member in members]
    assert max(counts) - min(counts) <= 1


@given(some_members, st.data())
def test_skipped_members_get_nothing_and_the_others_share_evenly(
    members: tuple[GroupMember, ...], data: st.DataObject
) -> None:
    slow = data.draw(st.sets(st.sampled_from(members), max_size=len(members) - 1))
    at = turns()
    got = Counter(take(at, members, frozenset(slow)) for _ in range(7 * len(members)))
    counts = [got[member] for member in members if member not in slow]
    assert max(counts) - min(counts) <= 1
    assert not slow & got.keys()


@given(st.lists(some_members, min_size=1, max_size=30))
def test_no_worker_waits_longer_than_a_round_during_churn(
    views: list[tuple[GroupMember, ...]],
) -> None:
    """A member that stays is picked again before any other is picked twice, except new ones."""
    at = turns()
    since: dict[GroupMember, Counter[GroupMember]] = {}
    for members in views:
        one = take(at, members)
        assert one in members
        for other in members:
            seen = since.setdefault(other, Counter())
            seen[one] += 1
            assert other == one or seen[one] <= 2
        since[one] = Counter()
        since = {member: seen for member, seen in since.items() if member in members}


def test_turns_are_bounded() -> None:
    at, kept = turns(), []
    for n in range(3 * at.TURNS_MAX):
        at.advance_past(f"jobs-{n}", "workers", ("u", A))
        if (n + 1) % at.TURNS_MAX == 0:
            kept.append(count_reachable(at))
    assert max(kept) == kept[0]
