"""Queue groups: round-robin order, skipped members, and routes."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.messaging.queue_groups import (
    Grade,
    GroupMember,
    RoundRobin,
)
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import MESSAGE
from tests.protocol.engine.messaging.helpers import A, B, C, routed, turns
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


def test_doubtful_and_then_unlinked_members_come_last() -> None:
    members = (("u", A), ("v", B), ("w", C))
    at = turns(a=Grade.DOUBTFUL, b=Grade.UNLINKED)
    for _ in range(5):
        assert list(at.order("jobs", "workers", members)) == [("w", C), ("u", A), ("v", B)]
        at.advance_past("jobs", "workers", ("w", C))


def test_first_messages_of_many_publishers_spread_over_a_group() -> None:
    members = (("u", A), ("v", B), ("w", C))
    first = Counter(take(turns(seed), members) for seed in range(300))
    assert set(first) == set(members)
    assert min(first.values()) > 50


def test_turns_are_bounded() -> None:
    at, kept = turns(), []
    for n in range(3 * at.TURNS_MAX):
        at.advance_past(f"jobs-{n}", "workers", ("u", A))
        if (n + 1) % at.TURNS_MAX == 0:
            kept.append(count_reachable(at))
    assert max(kept) == kept[0]


def test_turn_passes_to_the_member_after_a_missing_one() -> None:
    members = (("u", A), ("w", A), ("x", A))
    at = turns()
    at.advance_past("jobs", "workers", ("v", A))
    assert take(at, members) == ("w", A)
    at.advance_past("jobs", "workers", ("z", A))
    assert take(at, members) == ("u", A)


def test_route_separates_queue_groups_from_plain_members() -> None:
    members, router = routed()
    other = MemberSet(B)
    members.add_owner(B)
    members.join("jobs", "plain")
    members.join("jobs", "u", group="workers")
    members.join("jobs", "v", group="audit")
    other.join("jobs", "u", group="workers", meta=b"m")
    members.merge(other.delta(B, other.seen(B)))
    route = router.route("jobs")
    assert (route.links, route.unlinked, route.clients) == ((), (), ("plain",))
    assert route.counts == ((A, 1),)
    assert route.groups == (("audit", (("v", A),)), ("workers", (("u", A), ("u", B))))
    assert route.local_workers == {"u", "v"}
    assert route.members == 4
    assert router.clients_for(envelope_of(MESSAGE, "s", "jobs")) == ("plain",)
    members.check()


def test_requests_can_go_to_members_of_every_group() -> None:
    visible = {A, B}
    members, router = routed(visible.__contains__)
    other = MemberSet(B)
    members.add_owner(B)
    members.join("work", "plain")
    members.join("work", "v", group="audit")
    members.join("work", "")
    other.join("work", "u", group="workers")
    members.merge(other.delta(B, other.seen(B)))
    asked = router.all_members("work")
    assert asked == (("plain", A), ("u", B), ("v", A))
    assert router.all_members("work") is asked
    router.on_change(members.join("work", "w")[0])
    assert router.all_members("work") == (*asked, ("w", A))
    visible.remove(B)
    router.drop_routes()
    assert router.all_members("work") == (("plain", A), ("v", A), ("w", A))
    assert router.all_members("room") == ()


def test_route_without_queue_groups_has_all_members() -> None:
    members, router = routed()
    members.join("room", "ann", meta=b"m")
    route = router.route("room")
    assert (route.groups, route.local_workers, route.members) == ((), frozenset(), 1)


@pytest.mark.parametrize(("before", "after"), [("", "g"), ("g", "h"), ("g", "g")])
def test_changing_the_queue_group_changes_the_route(before: str, after: str) -> None:
    members, router = routed()
    members.join("jobs", "u", group=before)
    old = router.route("jobs")
    change, _ = members.join("jobs", "u", group=after, meta=b"other")
    router.on_change(change)
    assert (router.route("jobs") is old) is False
    assert [group for group, _ in router.route("jobs").groups] == [after]
    assert not members.join("jobs", "u")[0]  # joining again without a group keeps it
    members.remove(A, members.seen(A))
    members.check()
    assert members.grouped(A, "jobs") == {}


def test_metadata_update_keeps_a_route_without_groups() -> None:
    members, router = routed()
    members.join("room", "ann", meta=b"1")
    old = router.route("room")
    router.on_change(members.join("room", "ann", meta=b"2")[0])
    assert router.route("room") is old
