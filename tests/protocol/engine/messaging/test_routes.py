"""Shared routes, and the routes of large rooms: their receivers, and their cost."""

from fnmatch import fnmatchcase
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._crdt.delta import PATTERN, USUAL, Traits
from crdtpubsub._protocol.engine.messaging.routes import Router
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import CONFIRMED, MESSAGE
from tests.protocol.engine.messaging.helpers import A, routed
from tests.support.costs import count_reachable

NO_QUEUE = Traits(has_queue=False)

names = st.text("ab", min_size=1, max_size=2)
patterns = st.sampled_from(["*", "a*", "*b", "ab*"])


@given(st.lists(st.tuples(st.sampled_from("xy"), names | patterns, names), max_size=40))
def test_broadcasts_follow_the_members_and_patterns(steps):
    members, router = routed()
    joined = set()
    for client, name, channel in steps:
        joined ^= {(client, name)}
        if (client, name) in joined:
            members.add(name, client, traits=PATTERN if "*" in name else USUAL)
        else:
            members.end(name, client)
        router.on_local_change(name)
        expected = sorted({x for x, text in joined if fnmatchcase(channel, text)})
        assert [*router.broadcast_route(channel).clients] == expected


@pytest.mark.parametrize("pattern", [None, "user.*", "other.*"])
def test_new_names_share_one_route(pattern):
    members, router = routed()
    if pattern:
        members.add(pattern, "ann", traits=PATTERN)
    routes = [router.broadcast_route(f"user.{user}") for user in range(100)]
    assert len({id(route) for route in routes}) == 1
    assert not router.routes


def test_shared_routes_are_bounded():
    members, router = routed()
    kept = []
    with patch.object(Router, "ROUTES_MAX", 8):
        for user in range(200):
            members.add(f"{user}.*", "ann", traits=PATTERN)
        for user in range(200):
            router.broadcast_route(f"{user}.mail")
            kept.append(count_reachable(router) - count_reachable(members))
    assert max(kept[100:]) <= max(kept[:100])


kinds = st.sampled_from(["reader", "tab", "tab", "worker"])


@given(st.lists(st.tuples(st.sampled_from("abcdefgh"), kinds, st.booleans()), max_size=60))
def test_large_room_reaches_each_queue_and_confirms_for_all(steps):
    members, router = routed()
    router.SMALL_ROOM_MAX = 2
    joined = {}
    for client, kind, publishes in steps:
        if joined.pop(client, None):
            members.end("room", client)
        else:
            joined[client] = kind
            traits = {client: NO_QUEUE if kind == "tab" else USUAL}
            group = "workers" if kind == "worker" else ""
            members.add_many([("room", client)], group=group, traits=traits)
        router.on_local_change("room")
        if not publishes:
            continue
        plain = {x for x in joined if joined[x] != "worker"} - {"a"}
        named, confirming = [
            router.clients_for(envelope_of(x, "s", "room", exclude=(A, "a")))
            for x in (MESSAGE, CONFIRMED)
        ]
        assert {x for x in plain if joined[x] == "reader"} <= {*named} <= plain
        assert bool(named) == bool(plain)
        assert [*confirming] == sorted(plain)
