"""Replicas that hear the same changes of lasting channels, in any order, forget the same."""

from random import Random
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.lasting import rows
from crdtpubsub._protocol.wire.limits import SEQ_MAX
from crdtpubsub.names import NodeId

CREATORS = [NodeId(f"{number:032x}") for number in range(1, 9)]


def new_store():
    engine = Engine(NodeId("f" * 32), name="n", endpoint="", rng=Random(1), now=0.0)
    return engine.replication.scopes["default"].lasting.store


def add(creator, seq):
    return Delta(creator, (seq, seq + 1), {f"{creator}-{seq}": {str(seq): seq}}), rows.NO_DELETION


def deletion(creator, seq, number):
    return Delta(creator, (seq, seq + 1), {}), number


@given(
    deletions=st.lists(st.tuples(st.sampled_from(CREATORS), st.integers(1, 6)), max_size=20),
    with_channels=st.sets(st.sampled_from(CREATORS)),
    limit=st.integers(1, 5),
    dice=st.randoms(use_true_random=False),
)
def test_order_and_repetition_do_not_change_what_is_forgotten(
    deletions, with_channels, limit, dice
):
    """Each creator has had the channel 1. Some add the channel 2, which is never deleted."""
    changes = [deletion(creator, 1, number) for creator, number in deletions]
    for creator in sorted(with_channels):
        seen = (1, 3) if creator in dict(deletions) else (2, 3)
        changes.append((Delta(creator, seen, add(creator, 2)[0].entries), rows.NO_DELETION))
    last = dict(sorted(deletions))
    latest = sorted(last, key=lambda creator: (last[creator], creator))[-limit:]
    expected = dict.fromkeys(with_channels, 0) | {creator: last[creator] for creator in latest}

    roots = set()
    with patch.object(rows, "REMEMBERED_MAX", limit):
        assert rows.remembered(last) == set(latest)
        for _ in range(3):
            store = new_store()
            heard = changes + dice.sample(changes, len(changes) // 2)
            dice.shuffle(heard)
            for delta, number in heard:
                store.merge(delta, number)
                if dice.random() < 0.3:
                    store.release_emptied()
            assert {entry.owner: number for entry, number in store.rows} == expected
            assert store.channels() == {f"{creator}-2" for creator in with_channels}
            roots |= {store.root(), store.rows.rebuilt().root()}
    assert len(roots) == 1


def test_stale_add_stays_deleted_after_its_creator_has_left_the_member_set():
    store = new_store()
    store.merge(*add(CREATORS[0], 1))
    store.merge(*deletion(CREATORS[0], 1, 1))
    store.release_emptied()
    assert not store.members.holds(CREATORS[0])
    store.merge(*add(CREATORS[0], 1))
    store.merge(*add(CREATORS[0], 2))
    assert store.channels() == {f"{CREATORS[0]}-2"}


def test_highest_number_of_a_peer_leaves_the_next_one_valid():
    store = new_store()
    store.merge(*deletion(CREATORS[0], 1, SEQ_MAX))
    assert store.rows.next_deletion() == SEQ_MAX
