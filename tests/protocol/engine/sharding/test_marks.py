"""What a node knows of the marks of others equals what they have, whatever arrives and when."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtpubsub._crdt.marks import OwnMarks, mark_of, pack_marks
from crdtpubsub._protocol.engine.sharding import interests
from crdtpubsub._protocol.engine.sharding.interests import Interests
from crdtpubsub._protocol.wire.messages import Marks
from crdtpubsub.names import NodeId

PEER, OTHER = NodeId("0b" * 16), NodeId("0c" * 16)


@pytest.fixture(autouse=True)
def short_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interests, "SLICE_MARKS", 2)
    monkeypatch.setattr(interests, "SLICE_SWEPT", 1)


def marks_of(known: Interests, peer: NodeId, channels: str) -> set[str]:
    return {channel for channel in channels if peer in known.owners(mark_of(channel))}


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["put", "put", "announce", "pull", "work", "restart"]),
            st.sampled_from("abcdefgh"),
            st.integers(0, 1),
        ),
        max_size=80,
    ),
    st.randoms(use_true_random=False),
)
def test_marks_at_a_version_are_those_of_their_owner(steps, random) -> None:  # type: ignore[no-untyped-def]
    hers, known = OwnMarks(), Interests(1000, lambda *_: None)
    known.meet(PEER)
    known.meet(OTHER)
    known.take(OTHER, Marks("s", 0, 2, mark_of("a").to_bytes(4)))
    told, version = 1, 1
    states = {1: set[str]()}
    mail: list[Marks] = []

    def send(since: int) -> None:
        mail.append(Marks("s", *since_and_version(hers, since)))

    for step, channel, kinds in steps:
        if step == "put" and hers.kinds(channel) != kinds:
            version += 1
            hers.put(channel, kinds, version)
            states[version] = {name for name in "abcdefgh" if hers.kinds(name)}
        elif step == "announce" and told < version:
            send(told)
            told = version
        elif step == "pull":
            send(known.peers[PEER].version)
        elif step == "restart":
            send(0)
        elif known.busy:
            known.work()
        if mail and random.random() < 0.5:
            known.take(PEER, random.choice(mail))  # again and again, in any order
        held = known.peers[PEER].version
        assert marks_of(known, PEER, "abcdefgh") == states.get(held, set())
        assert (PEER in known.unknown) == (not held)
    known.take(PEER, Marks("s", *since_and_version(hers, 0)))
    while known.busy:
        known.work()
    assert marks_of(known, PEER, "abcdefgh") == states[version]
    now = known.peers[PEER]
    assert (now.version, now.count, now.sum) == (version, len(hers), hers.sum)
    assert marks_of(known, OTHER, "abcdefgh") == {"a"}
    assert len(known.table) == len(hers) + 1
    known.forget(PEER)
    while known.busy:
        known.work()
    assert len(known.table) == 1


def since_and_version(marks: OwnMarks, since: int) -> tuple[int, int, bytes, bytes]:
    first, present, absent = marks.since(since)
    return first, marks.version, present, absent


def test_peer_with_too_many_marks_is_sent_everything() -> None:
    known = Interests(2, lambda *_: None)
    known.meet(PEER)
    known.take(PEER, Marks("s", 0, 2, pack_marks([1, 2])))
    assert (known.peers[PEER].version, known.unknown) == (2, {})
    known.take(PEER, Marks("s", 2, 3, pack_marks([3])))
    assert (known.peers[PEER].too_many, known.unknown) == (True, {PEER: None})
    known.take(PEER, Marks("s", 0, 4, pack_marks([1, 2, 3])))
    assert known.owners(1) == []
    while known.busy:
        known.work()
    assert len(known.table) == 0
    known.take(PEER, Marks("s", 0, 5, pack_marks([1])))
    assert (known.owners(1), known.unknown) == ([PEER], {})
    assert not known.peers[PEER].too_many


def test_list_that_is_refused_cancels_the_one_being_loaded() -> None:
    known = Interests(5, lambda *_: None)
    known.meet(PEER)
    known.take(PEER, Marks("s", 0, 2, pack_marks(range(5))))
    known.work()
    known.take(PEER, Marks("s", 0, 3, pack_marks(range(6))))
    while known.busy:
        known.work()
    assert (len(known.table), known.unknown, known.peers[PEER].version) == (0, {PEER: None}, 3)
