"""A message waits for the tokens before it, and not for those that are published later."""

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.sim import Weather, World

PUBLISHER, READER = range(2)
ROUND_TRIP_S = 0.4
SCOPES = ("default", "other")


def distant_reader():
    world = World(1, nodes=2, weather=Weather(delay_s=ROUND_TRIP_S / 2, jitter_s=0), settle=True)
    for index in (PUBLISHER, READER):
        world.open_scope(index, "other")
    world.join(READER, "room", "reader")
    world.run_for(4.0)
    return world


def publish_behind_barrier(world, user, scope="default"):
    publisher = world.slots[PUBLISHER]
    world.join(PUBLISHER, "users", user, scope=scope)
    token = publisher.engine.seen_tokens.token(scope)
    publisher.dispatcher.barriers.add(token, ())
    world.publish(PUBLISHER, "room", user.encode())
    return token


def received(world):
    return [payload.decode() for _, payload in world.received(READER, "reader")]


@pytest.mark.parametrize("scopes", [SCOPES[:1], SCOPES])
def test_messages_arrive_while_tokens_are_published_faster_than_they_are_confirmed(scopes):
    world = distant_reader()
    users = [f"user{number}" for number in range(40)]
    for number, user in enumerate(users):
        publish_behind_barrier(world, user, scopes[number % len(scopes)])
        world.run_for(ROUND_TRIP_S / 4)
        assert number - len(received(world)) < 12  # three round trips
    world.run_for(3 * ROUND_TRIP_S)
    assert received(world) == users
    assert not world.slots[PUBLISHER].dispatcher.barriers.unconfirmed


def test_confirmed_broadcast_that_times_out_behind_a_barrier_leaves_a_gap():
    world = distant_reader()
    publisher, reader = world.slots
    publish_behind_barrier(world, "ada")
    ticket = publisher.confirm(Outgoing("default", "room", b"hasty"), ROUND_TRIP_S / 4)
    world.publish(PUBLISHER, "room", b"later")
    world.run_for(3.0)
    assert ticket.ungrouped == {reader.node: Outcome.REFUSED_LAGGING}
    assert (received(world), reader.gaps_at) == (["ada", "later"], [1])


def test_node_that_is_found_late_sees_a_leave_that_all_others_have_confirmed():
    world = World(1, nodes=2, weather=Weather(delay_s=0.05, jitter_s=0), settle=True)
    reader, listed = world.slots[READER], []
    reader.on_delivery = lambda _: listed.append(world.members(READER, "users"))
    world.join(READER, "room", "reader")
    world.run_for(4.0)
    writer = world.slots[world.add_node()]
    world.partition([READER])

    def publish():
        token = writer.engine.seen_tokens.token("default")
        writer.publish(Outgoing("default", "room", b"hi", after=token))

    world.join(writer.index, "users", "ada")
    publish()
    world.leave(writer.index, "users", "ada")
    world.run_for(8.0)  # the known peer confirms the leave, so later tokens omit it
    world.join(writer.index, "users", "bob")
    publish()
    world.heal()
    world.run_for(8.0)
    assert len(listed) == 2
    assert listed[-1] == {"bob@2"}
