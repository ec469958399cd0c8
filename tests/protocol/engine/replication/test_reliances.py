"""A second subscriber relies on the first one's join, until the peers know its own."""

import pytest

from crdtpubsub._crdt.delta import PATTERN
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.replication.reliances import Reliances
from crdtpubsub.names import DECLARATION
from tests.protocol.engine.helpers import ME

GAP_FOR_BOB = {"bob": ["room"]}


class Room:
    def __init__(self, *clients):
        self.members = MemberSet(ME)
        self.reliances = Reliances(self.members)
        for client in clients:
            self.subscribe(client)

    def subscribe(self, client):
        self.members.add("room", client)
        return self.reliances.on_subscribed("room", client)

    def remove(self, client, acked_below=1):
        seq = self.members.end("room", client)
        return self.reliances.on_removed((seq, seq + 1), acked_below)


@pytest.mark.parametrize(
    ("channel", "client", "options", "awaited_seq"),
    [
        ("room", "ann", {}, 1),
        ("*", "ann", {"traits": PATTERN}, 1),
        ("hall", "ann", {}, 2),
        ("room", "ann", {"group": "workers"}, 2),
        ("room", DECLARATION, {}, 2),
    ],
)
def test_only_a_member_with_the_same_messages_is_relied_on(channel, client, options, awaited_seq):
    room = Room()
    room.members.add(channel, client, **options)
    assert room.subscribe("bob") == awaited_seq


def test_removal_of_the_older_member_causes_one_gap():
    room = Room("ann", "bob")
    assert room.reliances.on_removed((1, 2), acked_below=1) == {}, "Ann is still a member"
    assert room.remove("ann") == GAP_FOR_BOB
    assert room.reliances.on_removed((1, 2), acked_below=1) == {}


def test_subscriber_moves_on_to_another_known_member():
    room = Room("ann", "eve", "bob")
    assert room.remove("ann", acked_below=3) == {}
    assert room.remove("eve", acked_below=3) == GAP_FOR_BOB


def test_confirmed_member_can_be_relied_on_without_a_round():
    room = Room("ann", "eve")
    room.reliances.on_peers_asked()
    room.subscribe("bob")
    room.reliances.on_confirmed(below_seq=3)
    assert room.remove("ann") == {}
    assert room.remove("eve") == GAP_FOR_BOB


def test_reliance_outlasts_an_unconfirmed_question():
    room = Room("ann", "bob")
    room.reliances.on_peers_asked()
    room.reliances.on_unconfirmed()
    room.reliances.on_peers_asked()
    assert room.remove("ann") == GAP_FOR_BOB
