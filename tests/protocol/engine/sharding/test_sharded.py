"""A sharded scope in one engine: an exception anywhere, lies, and what a peer is told."""

import pytest

from crdtpubsub._crdt.delta import Delta, Extra
from crdtpubsub._crdt.marks import OwnMarks, mark_of, marks_scope, pack_marks
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.sharding.state import ShardedState
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import ANYBODY, NodeInfo
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import (
    ME,
    PEER,
    PEER_ENDPOINT,
    Input,
    engine,
    feed,
    frame_from,
    nonce_on,
    sent,
)
from tests.support.interrupts import interrupted

CHAT = "chat"
SECOND = marks_scope(CHAT)
SPARED = frozenset({"_rebuild", "sweep"})
"""To sweep is a loop over 16,384 arrays: each is a place like any other."""


def state(node: Engine) -> ShardedState:
    return node.replication.sharded[SECOND]


def node_with_sharded_peer() -> Engine:
    """This node, with a client in two channels, and a peer that has some, too."""
    node = engine()
    node.writer(0.0).open_scope(CHAT, sharded=True)
    her = NodeInfo(PEER, "peer", PEER_ENDPOINT, 0, tuple(sorted((DEFAULT_SCOPE, CHAT, SECOND))))
    node.receive(frame_from(PEER, msg.Hello(her, 7), to=ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(PEER_ENDPOINT, 1), 0.1)
    node.receive(
        frame_from(PEER, msg.Welcome(nonce_on(node, PEER_ENDPOINT), 8, her, ()), seq=1), 100, 0.1
    )
    for channel in ("room", "hall"):
        node.writer(0.1).join(CHAT, channel, "ann")
    marks = pack_marks(map(mark_of, ("room", "attic")))
    node.receive(frame_from(PEER, msg.Marks(SECOND, 0, 3, marks), seq=2), 100, 0.2)
    node.writer(0.2).follow(CHAT, "room")
    listed = Delta(PEER, (1, 3), {"room": {"her": 1}}, {1: Extra(0, "", b"m")})
    node.receive(frame_from(PEER, msg.Members(SECOND, "room", listed, 3), seq=3), 100, 0.2)
    asked = msg.Follow(SECOND, (msg.FollowRow("room", 0, 0, 0),))
    node.receive(frame_from(PEER, asked, seq=4), 100, 0.2)
    node.handle(ev.Tick(), 0.3)
    node.take()
    assert node.replication.followed(CHAT, "room")
    return node


def _members() -> Input:
    news = Delta(PEER, (1, 5), {"room": {"him": 3}})
    return frame_from(PEER, msg.Members(SECOND, "room", news), seq=5)


EVENTS: dict[str, Input] = {
    "join": lambda writer: writer.join(CHAT, "cellar", "bob", meta=b"m"),
    "leave": lambda writer: writer.leave(CHAT, "hall", "ann"),
    "removal": frame_from(PEER, msg.Deltas(CHAT, (Delta(ME, (1, 2), {}),)), seq=5),
    "changed marks": frame_from(
        PEER,
        msg.Marks(SECOND, 3, 4, pack_marks([mark_of("hall")]), pack_marks([mark_of("attic")])),
        seq=5,
    ),
    "all marks": frame_from(
        PEER, msg.Marks(SECOND, 0, 4, pack_marks(map(mark_of, ("room", "hall")))), seq=5
    ),
    "members": _members(),
    "goodbye": frame_from(PEER, msg.Goodbye(), seq=5),
}


@pytest.mark.nightly
@pytest.mark.parametrize("what", EVENTS)
def test_an_interrupt_anywhere_in_a_sharded_scope(what: str) -> None:
    at = 0
    while True:
        node = node_with_sharded_peer()

        def act() -> None:
            feed(node, EVENTS[what], 0.4)  # noqa: B023
            node.handle(ev.Tick(), 2.0)  # noqa: B023

        broken = interrupted(at, act, spared=SPARED)
        node.recover()
        mine, chat = node.member_set(CHAT), state(node)
        mine.check()
        feed(node, EVENTS[what], 2.1)
        for second in range(3, 6):
            node.handle(ev.Tick(), float(second))
        # Its own marks are those of its channels, whatever peers are told of them.
        expected = OwnMarks()
        for channel in mine.channels_of(ME):
            expected.put(channel, 1, 2)
        marks = chat.announcer.marks
        assert (len(marks), marks.sum) == (len(expected), expected.sum), at
        if what == "goodbye":
            assert chat.interests.peers.keys() == {peer.node for peer in node.peers()}, at
        else:  # she tells hers again, if she is asked
            marks = pack_marks(map(mark_of, ("room", "hall")))
            node.receive(frame_from(PEER, msg.Marks(SECOND, 0, 9, marks), seq=6), 100, 6.0)
            listed = Delta(PEER, (1, 7), {"room": {"him": 3}})
            node.receive(frame_from(PEER, msg.Members(SECOND, "room", listed, 7), seq=7), 100, 6.0)
            while chat.busy:
                node.handle(ev.Tick(), 6.1)
            known = {c for c in ("room", "hall", "attic") if chat.interests.owners(mark_of(c))}
            assert known == {"room", "hall"}, at
            assert len(chat.interests.table) == 2
            assert mine.clients(PEER, "room") == {"him": 3}
            assert [owner for owner, _ in node.route(CHAT, "hall").links] == [PEER]
            assert not node.route(CHAT, "attic").links
        mine.check()
        if not broken:
            assert at > 10
            return
        at += 1


def test_changed_marks_are_sent_and_missing_marks_requested() -> None:
    node = node_with_sharded_peer()
    node.writer(1.0).join(CHAT, "attic", "bob")
    (told,) = [m for m in sent(node) if isinstance(m, msg.Marks)]
    assert (told.present, told.absent) == (pack_marks([mark_of("attic")]), b"")
    node.writer(1.1).join(CHAT, "attic", "cid")
    assert not [m for m in sent(node) if isinstance(m, msg.Marks)]
    node.receive(frame_from(PEER, msg.Pull(SECOND, ME, (1, 2), 1), seq=5), 100, 1.2)
    (whole,) = [m for m in sent(node) if isinstance(m, msg.Marks)]
    assert (whole.since, whole.present) == (0, pack_marks(map(mark_of, ("room", "hall", "attic"))))
    later = msg.Marks(SECOND, 7, 8, pack_marks([mark_of("hall")]))
    node.receive(frame_from(PEER, later, seq=6), 100, 1.3)
    assert msg.Pull(SECOND, PEER, (4, 5), 1) in sent(node)


def test_false_marks_do_not_affect_other_owners() -> None:
    node = node_with_sharded_peer()
    peer = state(node).interests.peers[PEER]
    before = len(state(node).interests.table)
    wrong = (
        msg.Marks(CHAT, 0, 9, b""),
        msg.Follow(CHAT, (msg.FollowRow("room", 0, 0, 0),)),
        msg.Members(CHAT, "room", Delta(PEER, (1, 9), {})),
        msg.Members(SECOND, "room", Delta(ME, (1, 9), {})),
        msg.Members(SECOND, "unknown", Delta(PEER, (1, 9), {"unknown": {"x": 1}})),
        msg.SegmentHashes(SECOND, PEER, (1, 9), ()),
        msg.Marks(SECOND, 0, 2, b""),
        msg.Marks(marks_scope("other"), 0, 9, b""),
    )
    for seq, message in enumerate(wrong, 5):
        node.receive(frame_from(PEER, message, seq=seq), 100, 1.0)
    assert (peer.version, len(state(node).interests.table)) == (3, before)
    assert set(node.member_set(CHAT).clients(ME, "room")) == {"ann"}
    assert set(node.member_set(CHAT).clients(PEER, "room")) == {"her"}
    assert node.member_set(CHAT).clients(PEER, "unknown") == {}
    node.member_set(CHAT).check()
