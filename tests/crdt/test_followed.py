"""Members of followed channels equal those of their owners, whatever order news comes in."""

from hypothesis import given, settings
from hypothesis import strategies as st

from crdtpubsub._crdt.delta import USUAL, Delta, Traits
from crdtpubsub._crdt.followed import ShardedMembers, narrowed, parts_of, tally_of
from crdtpubsub._crdt.intervals import from_seqs, top
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub.names import NodeId

FOLLOWER, OWNER = NodeId("0a" * 16), NodeId("0b" * 16)
TRAITS = {"ann": USUAL, "bob": Traits(has_prefetch=True), "cid": Traits(has_queue=False)}

steps = st.lists(
    st.tuples(
        st.sampled_from(["join", "join", "leave", "update", "push", "list", "refollow"]),
        st.sampled_from(["a", "b"]),
        st.sampled_from(["ann", "bob", "cid"]),
    ),
    max_size=60,
)


@settings(deadline=None)
@given(steps, st.randoms(use_true_random=False))
def test_followed_channels_equal_the_owners(steps, random) -> None:  # type: ignore[no-untyped-def]
    owner, follower = MemberSet(OWNER), ShardedMembers(FOLLOWER)
    follower.join("a", "me")
    in_flight: list[tuple[str, Delta]] = []
    changed: list[int] = []
    for step, channel, client in steps:
        if step in ("join", "update"):
            meta = b"%d" % owner.next_seq if step == "update" else None
            _change, to_push = owner.join(channel, client, meta=meta, traits=TRAITS[client])
            changed += to_push[:1]  # a range of one sequence number, or empty
        elif step == "leave":
            changed.append(owner.end(channel, client) or owner.next_seq)
        elif step == "push":  # the owner sends its changes so far
            news = owner.delta(OWNER, from_seqs({b for b in changed if b < owner.next_seq}))
            in_flight += [(name, narrowed(news, name, news.ranges)) for name in "ab"]
            changed.clear()
        elif step == "list":
            parts = parts_of(
                owner.add_owner(OWNER), channel, 1, owner.next_seq, 1 + len(in_flight) % 3
            )
            in_flight += [(channel, part) for part, _ in parts]
        else:
            follower.followed.end_channel(channel)
            follower.followed.sweep_expired()
            in_flight = [row for row in in_flight if row[0] != channel]
        if random.random() < 0.3:
            random.shuffle(in_flight)
            while in_flight and random.random() < 0.7:
                name, delta = in_flight.pop()
                follower.followed.merge_in(name, delta)
                if random.random() < 0.2:
                    follower.followed.merge_in(name, delta)
        follower.check()
    owners_state = owner.add_owner(OWNER)
    for channel in ("a", "b"):
        for part, _ in parts_of(owners_state, channel, 1, owner.next_seq, 2):
            in_flight.append((channel, part))
    random.shuffle(in_flight)
    for name, delta in in_flight:
        follower.followed.merge_in(name, delta)
    follower.check()
    for channel in ("a", "b"):
        assert follower.clients(OWNER, channel) == owner.clients(OWNER, channel)
        assert tally_of(follower.followed.add_owner(OWNER), channel) == tally_of(
            owners_state, channel
        )
        assert follower.listing(OWNER, channel).channels == owner.listing(OWNER, channel).channels
        for seq in owner.clients(OWNER, channel).values():
            assert follower.attributes(OWNER, seq) == owner.attributes(OWNER, seq)
        assert top(follower.followed.known(channel, OWNER)) == owner.next_seq
    assert follower.by_owner("a") == {FOLLOWER: {"me": 1}} | owner.by_owner("a")
    follower.followed.end_channel("a")
    assert follower.by_owner("a") == {FOLLOWER: {"me": 1}}
    follower.followed.drop(OWNER)
    assert follower.by_owner("b") == {}
    follower.check()
