"""`Engine.recover` repairs an interrupt at any point in the handling of an event."""

import pytest

from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import ME, PEER, Input, engine, feed, frame_from, linked
from tests.support.interrupts import interrupted

SPARED = frozenset({"_rebuild"})


def peer_set() -> MemberSet:
    """Return the peer's set, with two new members and one known member removed."""
    members = MemberSet(PEER)
    for client in ("old", "new", "newer"):
        members.join("room", client, meta=b"m")
    return members


def node_with_members() -> Engine:
    """Return a node that has two members and knows one member of the peer."""
    node = engine()
    linked(node)
    remote = MemberSet(PEER)
    remote.join("room", "old", meta=b"m")
    delta = remote.delta(PEER, remote.seen(PEER))
    node.receive(frame_from(PEER, msg.Deltas(DEFAULT_SCOPE, (delta,)), seq=2), 100, 0.2)
    for client in ("ann", "bob"):
        node.writer(0.2).join(DEFAULT_SCOPE, "room", client)
    node.take()
    return node


def _received() -> Input:
    remote = peer_set()
    remote.remove(PEER, (1, 2))
    return frame_from(
        PEER, msg.Deltas(DEFAULT_SCOPE, (remote.delta(PEER, remote.seen(PEER)),)), seq=3
    )


EVENTS: dict[str, Input] = {
    "join": lambda writer: writer.join(DEFAULT_SCOPE, "room", "cid", meta=b"m"),
    "joins at one time": lambda writer: writer.join_many(
        DEFAULT_SCOPE,
        [("room", "cid"), ("hall", "cid"), ("room", "ann"), ("room", "dan")],
        "",
        b"m",
    ),
    "update": lambda writer: writer.join(DEFAULT_SCOPE, "room", "ann", meta=b"m"),
    "leave": lambda writer: writer.leave(DEFAULT_SCOPE, "room", "ann"),
    "removal": lambda writer: writer.remove(DEFAULT_SCOPE, [(PEER, "room", "old")]),
    "removals at one time": lambda writer: writer.remove(
        DEFAULT_SCOPE, [(ME, "room", "ann"), (PEER, "room", "old"), (ME, "room", "bob")]
    ),
    "removal of a range": lambda writer: writer.remove_seqs(DEFAULT_SCOPE, ME, (1, 100)),
    "merge": _received(),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", EVENTS)
def test_an_interrupt_anywhere_in_an_event(what: str) -> None:
    whole = node_with_members()
    before = set(whole.members(DEFAULT_SCOPE, "room"))
    feed(whole, EVENTS[what], 0.3)
    after = set(whole.members(DEFAULT_SCOPE, "room"))
    at = 0
    while True:
        node, event = node_with_members(), EVENTS[what]
        broken = interrupted(at, lambda: feed(node, event, 0.3), spared=SPARED)  # noqa: B023
        node.recover()
        node.member_set(DEFAULT_SCOPE).check()
        seen = set(node.members(DEFAULT_SCOPE, "room"))
        assert before & after <= seen <= before | after, at
        route = node.route(DEFAULT_SCOPE, "room")
        assert set(route.clients) == {client for owner, client, _ in seen if owner == ME}
        feed(node, EVENTS[what], 0.4)  # a retry completes the event
        if what == "merge":
            remote = peer_set()
            remote.remove(PEER, (1, 2))
            repair = msg.Deltas(DEFAULT_SCOPE, (remote.delta(PEER, remote.seen(PEER)),))
            node.receive(frame_from(PEER, repair, seq=4), 100, 0.5)
        assert {m[:2] for m in node.members(DEFAULT_SCOPE, "room")} == {m[:2] for m in after}
        node.member_set(DEFAULT_SCOPE).check()
        if not broken:
            assert at > 10
            return
        at += 1
