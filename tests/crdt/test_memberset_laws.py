"""The laws of the set, on states reached by histories with gaps."""

import copy

from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub import ChannelMap
from crdtpubsub._crdt.intervals import Ranges, contains, difference
from crdtpubsub._crdt.memberset import MemberSet
from tests.crdt import strategies as some
from tests.crdt.strategies import REPLICAS, A, B, C, D, History, absorb, canonical, check_indexes

plain = some.histories(rejoin=False)
"""Histories in which no client has two seqs, so that the laws hold exactly."""


def stranger() -> MemberSet:
    """Return an empty fourth replica that knows all owners."""
    fresh = MemberSet(D)
    for node in REPLICAS:
        fresh.add_owner(node)
    return fresh


@given(some.histories())
def test_merge_is_idempotent(history: History) -> None:
    a, b = history.replicas[A], history.replicas[B]
    once = absorb(a, b)
    assert canonical(absorb(a, a)) == canonical(a)
    assert canonical(absorb(once, b)) == canonical(once)


@given(some.histories())
def test_merge_is_commutative(history: History) -> None:
    a, b = history.replicas[A], history.replicas[B]
    assert canonical(absorb(a, b)) == canonical(absorb(b, a))


@given(plain)
def test_merge_is_associative(history: History) -> None:
    a, b, c = history.replicas.values()
    assert canonical(absorb(absorb(a, b), c)) == canonical(absorb(a, absorb(b, c)))


@given(some.histories())
def test_merge_is_associative_after_an_exchange_with_rejoins(
    history: History,
) -> None:
    """A replica that has two entries of one client infers that the older one ended."""
    a, b, c = history.replicas.values()
    left, right = absorb(absorb(a, b), c), absorb(a, absorb(b, c))
    assert canonical(absorb(left, right)) == canonical(absorb(right, left))


def test_groupings_differ_after_a_rejoin_until_the_missing_delta_arrives() -> None:
    def merged(*parts: bytes | ChannelMap) -> ChannelMap:
        result = ChannelMap()
        for part in parts:
            result.merge(part)
        return result

    writer = ChannelMap()
    first, missing, third = [writer.add_client("room", "ann") for _ in range(3)]
    deletion = writer.del_client("room", "ann")
    left = merged(merged(first, third), deletion)
    right = merged(first, merged(third, deletion))
    assert not left.clients("room")  # the third add shows that the first has ended
    assert set(right.clients("room")) == {"ann"}
    assert merged(left, missing) == merged(right, missing) == writer
    assert merged(left, right) == merged(right, left) == left


@given(some.histories())
def test_seen_ranges_never_shrink(history: History) -> None:
    a, b = history.replicas[A], history.replicas[B]
    joined = absorb(a, b)
    for owner in a.owners():
        both = some.expand(a.seen(owner)) | some.expand(b.seen(owner))
        assert some.expand(joined.seen(owner)) == both


@given(some.histories(), some.channels, some.clients, some.metas)
def test_merging_a_delta_equals_merging_the_write(
    history: History, channel: str, client: str, meta: bytes | None
) -> None:
    before, after = history.replicas[A], copy.deepcopy(history.replicas[A])
    _, ranges = after.join(channel, client, meta=meta)
    for other in (history.replicas[B], history.replicas[C]):
        by_delta = copy.deepcopy(other)
        by_delta.merge(after.delta(A, ranges))
        assert canonical(absorb(by_delta, after)) == canonical(absorb(other, after))
        assert canonical(absorb(by_delta, before)) == canonical(
            absorb(absorb(other, before), after)
        )


@given(plain, st.data())
def test_deltas_in_any_order_and_a_repair_give_the_whole_state(
    history: History, data: st.DataObject
) -> None:
    """Some deltas get lost; the repair is the whole state of every replica."""
    delivered = (
        data.draw(st.lists(st.sampled_from(history.sent), max_size=40)) if history.sent else []
    )
    one_by_one, at_once = stranger(), absorb(stranger(), *history.replicas.values())
    for delta in delivered:
        one_by_one.merge(delta)
        check_indexes(one_by_one)
    assert canonical(absorb(one_by_one, *history.replicas.values())) == canonical(at_once)


@given(plain, st.integers(1, 4))
def test_slices_in_any_order_are_the_whole(history: History, seqs_max: int) -> None:
    """Each slice respects the limit, and all slices together equal the delta."""
    a, b = history.replicas[A], history.replicas[B]
    whole, sliced, backwards = copy.deepcopy(b), copy.deepcopy(b), copy.deepcopy(b)
    for owner in REPLICAS:
        delta = a.delta(owner, a.seen(owner))
        slices = list(delta.slices(seqs_max))
        whole.merge(delta)
        for part in slices:
            assert len(list(part.seqs())) <= seqs_max
            assert set(part.seqs()) <= some.expand(part.ranges)
            assert set(part.extras) <= set(part.seqs())
            sliced.merge(part)
        for part in reversed(slices):
            backwards.merge(part)
    assert canonical(whole) == canonical(sliced) == canonical(backwards)


@given(plain, some.some_ranges)
def test_both_parts_of_a_cut_delta_make_the_whole(history: History, ranges: Ranges) -> None:
    a, b = history.replicas[A], history.replicas[B]
    whole, cut = copy.deepcopy(b), copy.deepcopy(b)
    for owner in REPLICAS:
        delta = a.delta(owner, a.seen(owner))
        whole.merge(delta)
        cut.merge(some.restricted(delta, difference(delta.ranges, ranges)))
        cut.merge(some.restricted(delta, ranges))
    assert canonical(whole) == canonical(cut)


@given(some.histories(), some.asked_ranges, st.integers(1, 3))
def test_a_prefix_holds_no_more_than_asked_and_is_the_lowest(
    history: History, ranges: Ranges, live_max: int
) -> None:
    a = history.replicas[A]
    for owner in REPLICAS:
        part = a.prefix(owner, ranges, live_max)
        live = set(a.delta(owner, ranges).seqs())
        inside = {b for b in live if contains(part, b)}
        assert inside == set(sorted(live)[:live_max])
