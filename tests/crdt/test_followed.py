"""Members of followed channels equal those of their owners, whatever order news comes in."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from crdtpubsub.crdt.delta import Delta
from crdtpubsub.crdt.followed import ShardedMembers, narrowed, parts_of, tally_of
from crdtpubsub.crdt.intervals import from_seqs, top
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.names import NodeId

ME, HER = NodeId("0a" * 16), NodeId("0b" * 16)

steps = st.lists(
    st.tuples(
        st.sampled_from(["join", "join", "leave", "update", "tell", "list", "refollow"]),
        st.sampled_from(["a", "b"]),
        st.sampled_from(["ann", "bob", "cid"]),
    ),
    max_size=60,
)


@settings(deadline=None)
@given(steps, st.randoms(use_true_random=False))
def test_followed_channels_equal_the_owners(steps, random) -> None:  # type: ignore[no-untyped-def]
    hers, mine = MemberSet(HER), ShardedMembers(ME)
    mine.join("a", "me")
    mail: list[tuple[str, Delta]] = []
    changed: list[int] = []
    for step, channel, client in steps:
        if step == "join":
            changed += hers.join(channel, client)[1][:1]
        elif step == "update":
            changed += hers.join(channel, client, meta=b"%d" % hers.next_seq)[1][:1]
        elif step == "leave":
            changed.append(hers.end(channel, client) or hers.next_seq)
        elif step == "tell":  # what a change brings
            news = hers.delta(HER, from_seqs({b for b in changed if b < hers.next_seq}))
            mail += [(name, narrowed(news, name, news.ranges)) for name in "ab"]
            changed.clear()
        elif step == "list":
            parts = parts_of(hers.add_owner(HER), channel, 1, hers.next_seq, 1 + len(mail) % 3)
            mail += [(channel, part) for part, _ in parts]
        else:
            mine.followed.end_channel(channel)
            mine.followed.sweep_ended()
            mail = [row for row in mail if row[0] != channel]
        if random.random() < 0.3:
            random.shuffle(mail)
            while mail and random.random() < 0.7:
                name, delta = mail.pop()
                mine.followed.merge_in(name, delta)
                if random.random() < 0.2:
                    mine.followed.merge_in(name, delta)
        mine.check()
    held = hers.add_owner(HER)
    for channel in ("a", "b"):
        for part, _ in parts_of(held, channel, 1, hers.next_seq, 2):
            mail.append((channel, part))
    random.shuffle(mail)
    for name, delta in mail:
        mine.followed.merge_in(name, delta)
    mine.check()
    for channel in ("a", "b"):
        assert mine.clients(HER, channel) == hers.clients(HER, channel)
        assert tally_of(mine.followed.add_owner(HER), channel) == tally_of(held, channel)
        assert mine.listing(HER, channel).channels == hers.listing(HER, channel).channels
        for seq in hers.clients(HER, channel).values():
            assert mine.attributes(HER, seq) == hers.attributes(HER, seq)
        assert top(mine.followed.known(channel, HER)) == hers.next_seq
    assert mine.by_owner("a") == {ME: {"me": 1}} | hers.by_owner("a")
    mine.followed.end_channel("a")
    assert mine.by_owner("a") == {ME: {"me": 1}}
    mine.followed.drop(HER)
    assert mine.by_owner("b") == {}
    mine.check()
