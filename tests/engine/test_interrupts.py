"""`Engine.recover` repairs an interrupt at any point in the handling of an event."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.engine import effects as ef
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.engine import Engine
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.wire import messages as msg
from tests.engine.helpers import ME, PEER, engine, frame_from, linked
from tests.interrupts import interrupted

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
    node.handle(frame_from(PEER, msg.Deltas(DEFAULT_SCOPE, (delta,)), seq=2), 0.2)
    for client in ("ann", "bob"):
        node.handle(ev.Join(DEFAULT_SCOPE, "room", client), 0.2)
    node.take()
    return node


def _received() -> ev.Event:
    remote = peer_set()
    remote.remove(PEER, (1, 2))
    return frame_from(
        PEER, msg.Deltas(DEFAULT_SCOPE, (remote.delta(PEER, remote.seen(PEER)),)), seq=3
    )


EVENTS: dict[str, Callable[[], ev.Event]] = {
    "join": lambda: ev.Join(DEFAULT_SCOPE, "room", "cid", meta=b"m"),
    "joins at one time": lambda: ev.JoinMany(
        DEFAULT_SCOPE,
        [("room", "cid"), ("hall", "cid"), ("room", "ann"), ("room", "dan")],
        "",
        b"m",
    ),
    "update": lambda: ev.Join(DEFAULT_SCOPE, "room", "ann", meta=b"m"),
    "leave": lambda: ev.Leave(DEFAULT_SCOPE, "room", ME, "ann", by_client=True),
    "removal": lambda: ev.Leave(DEFAULT_SCOPE, "room", PEER, "old", by_client=False),
    "removals at one time": lambda: ev.LeaveMany(
        DEFAULT_SCOPE, [(ME, "room", "ann"), (PEER, "room", "old"), (ME, "room", "bob")], False
    ),
    "end of the channel": lambda: ev.DeleteChannel(DEFAULT_SCOPE, "room"),
    "merge": _received,
}


FAST_WRITES: dict[str, tuple[ev.Event, Callable[[Engine, float], int]]] = {
    "join": (
        ev.Join(DEFAULT_SCOPE, "room", "cid", "", b"m"),
        lambda node, now: node.add(DEFAULT_SCOPE, "room", "cid", "", b"m", now),
    ),
    "leave": (
        ev.Leave(DEFAULT_SCOPE, "room", ME, "ann", by_client=True),
        lambda node, now: node.end(DEFAULT_SCOPE, "room", "ann", now),
    ),
}


def observable_state(node: Engine) -> list[object]:
    """Return the pushes, the token and the members that result from the writes so far."""
    node.handle(ev.Flush(DEFAULT_SCOPE), 9.0)
    pushed = [effect.message for effect in node.take() if isinstance(effect, ef.Send)]
    return [*pushed, node.seen_tokens.token(DEFAULT_SCOPE), node.members(DEFAULT_SCOPE, "room")]


@pytest.mark.parametrize("what", FAST_WRITES)
def test_fast_path_of_a_write_has_the_same_effect(what: str) -> None:
    event, act = FAST_WRITES[what]
    long, short = node_with_members(), node_with_members()
    long.route(DEFAULT_SCOPE, "room"), short.route(DEFAULT_SCOPE, "room")
    assert long.handle(event, 0.2001) == 1
    assert act(short, 0.2001) == 2, "the first: its driver may sleep beyond the push"
    assert long.route(DEFAULT_SCOPE, "room") == short.route(DEFAULT_SCOPE, "room")
    assert act(short, 0.2001) == 0, "done once, it is nothing"
    assert short.pending(DEFAULT_SCOPE)
    assert observable_state(long) == observable_state(short)
    assert not short.pending(DEFAULT_SCOPE)
    row = [short.add(DEFAULT_SCOPE, "room", client, "", b"", 9.0001) for client in "xyz"]
    assert row == [2, 1, 1], "one wake-up for a row of joins"
    assert short.end(DEFAULT_SCOPE, "room", "y", 9.0002) == 2
    assert short.end(DEFAULT_SCOPE, "room", "x", 9.1) == 2, "a push is due"
    row = [short.end(DEFAULT_SCOPE, "room", client, 9.1001) for client in ("z", "bob", "bob")]
    assert row == [2, 1, 0]


@pytest.mark.parametrize("what", FAST_WRITES)
def test_an_interrupt_anywhere_in_a_fast_write(what: str) -> None:
    event, act = FAST_WRITES[what]
    whole = node_with_members()
    whole.handle(event, 0.2)
    at = 0
    while True:
        node = node_with_members()
        broken = interrupted(at, lambda: act(node, 0.2), spared=SPARED)  # noqa: B023
        if broken:
            node.recover()
        act(node, 0.2)
        node.set_of(DEFAULT_SCOPE).check()
        assert node.route(DEFAULT_SCOPE, "room") == whole.route(DEFAULT_SCOPE, "room")
        assert {m[:2] for m in node.members(DEFAULT_SCOPE, "room")} == {
            m[:2] for m in whole.members(DEFAULT_SCOPE, "room")
        }
        token = node.seen_tokens.token(DEFAULT_SCOPE)
        assert token is not None
        assert node.seen_tokens.seen(token)
        if not broken:
            assert at > 10
            return
        at += 1


@pytest.mark.parametrize("what", EVENTS)
def test_an_interrupt_anywhere_in_an_event(what: str) -> None:
    whole = node_with_members()
    before = set(whole.members(DEFAULT_SCOPE, "room"))
    whole.handle(EVENTS[what](), 0.3)
    after = set(whole.members(DEFAULT_SCOPE, "room"))
    at = 0
    while True:
        node, event = node_with_members(), EVENTS[what]()
        broken = interrupted(at, lambda: node.handle(event, 0.3), spared=SPARED)  # noqa: B023
        node.recover()
        node.set_of(DEFAULT_SCOPE).check()
        seen = set(node.members(DEFAULT_SCOPE, "room"))
        assert before & after <= seen <= before | after, at
        route = node.route(DEFAULT_SCOPE, "room")
        assert set(route.clients) == {client for owner, client, _ in seen if owner == ME}
        node.handle(EVENTS[what](), 0.4)  # a retry completes the event
        if what == "merge":
            remote = peer_set()
            remote.remove(PEER, (1, 2))
            repair = msg.Deltas(DEFAULT_SCOPE, (remote.delta(PEER, remote.seen(PEER)),))
            node.handle(frame_from(PEER, repair, seq=4), 0.5)
        assert {m[:2] for m in node.members(DEFAULT_SCOPE, "room")} == {m[:2] for m in after}
        node.set_of(DEFAULT_SCOPE).check()
        if not broken:
            assert at > 10
            return
        at += 1
