"""Requests, replies and invitations under faults: each happens once or reports a failure."""

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.engine.messaging.invitations import Invitations
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World
from crdtpubsub.sim.faults import Weather


def invited(world: World, i: int) -> set[str]:
    return {channel for channel in (f"room-{n}" for n in range(40)) if world.members(i, channel)}


def test_invitations_through_loss_are_joins(monkeypatch) -> None:
    world = World(5, 3, weather=Weather(loss=0.2, duplicate=0.1))
    world.run_until_quiet()
    here, there = world.slots[0], world.slots[1]
    there.may_invite = lambda _scope, client, _needs_messages: client == "ann"
    accept = Invitations.accept

    def journalled(self, invite, *rest, **options) -> tuple[int, int]:
        if invite.client != "ann":
            return accept(self, invite, *rest, **options)
        with world.checks.joining(there, invite.scope, invite.channel, invite.client):
            return accept(self, invite, *rest, **options)

    monkeypatch.setattr(Invitations, "accept", journalled)
    sent = {}
    for n in range(40):
        world.run_until(lambda: here.engine.link_of(there.node), within=30.0)
        client, sent[n] = "ann" if n % 4 else "bob", PendingRequest()
        to = Outgoing(DEFAULT_SCOPE, f"room-{n}", b"", owner=there.node, client=client)
        with here.burst():
            here.dispatcher.requests.invite(sent[n], to, "", 0, 30.0)
        world.run_for(0.01)
    world.run_for(20.0)
    world.network.calm()
    world.run_until_quiet()
    expected = {f"room-{n}" for n in range(40) if n % 4}
    for n, pending in sent.items():
        assert pending.outcome is (Outcome.DELIVERED if n % 4 else Outcome.REFUSED_NOBODY)
    for i in range(3):
        assert invited(world, i) == expected
    assert there.engine.member_set(DEFAULT_SCOPE).size(there.node) == len(expected)
    assert world.counters()["invites_accepted"] == len(expected), "one was done twice"


@pytest.mark.parametrize(("ending", "losses"), [("goodbye", 0), ("crash", 1)])
def test_reply_to_a_caller_that_has_closed_is_no_loss(ending, losses) -> None:
    world = World(seed=1, nodes=2)
    world.join(1, "work", "ann")
    world.run_until_quiet()
    world.slots[0].request(Outgoing(DEFAULT_SCOPE, "work", b"1"), 4.0)
    world.run_for(0.1)
    world.slots[1].reply(*world.slots[1].asked[0], b"done")
    getattr(world, ending)(0)
    world.run_for(1.0)
    assert len(world.slots[1].losses) == losses


def test_confirmed_message_outlasts_the_wait_of_its_caller() -> None:
    world = World(seed=1, nodes=2)
    world.join(1, "room", "ann")
    world.run_until_quiet()
    world.pause(1)
    with world.slots[0].burst():
        ticket = world.slots[0].dispatcher.confirm(Outgoing(DEFAULT_SCOPE, "room", b"1"), 30, 0.4)
    world.run_for(0.39)
    assert not ticket.ready
    world.run_for(0.02)
    assert (ticket.ready, ticket.overdue, ticket.in_doubt()) == (True, True, [world.slots[1].node])
    world.resume(1)
    world.run_for(0.1)
    assert (ticket.in_doubt(), world.slots[1].delivered) == ([], [("ann", "room", b"1")])
