"""Callers that wait during a broker outage must not queue work that delays the recovery."""

from math import inf

from crdtpubsub._protocol.waits.changes import seen_by_all
from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub.names import DEFAULT_SCOPE
from tests.sim.helpers import roomy
from tests.sim.worlds.broker import BrokerWorld


def pair():
    world = BrokerWorld(1, 2)
    world.join(1, "room", "ann")
    world.run_for(5.0)
    return world, *world.slots


def publish_behind_a_barrier(world, number):
    publisher = world.slots[0]
    world.join(0, "users", f"user-{number}")
    token = publisher.engine.seen_tokens.token(DEFAULT_SCOPE)
    publisher.dispatcher.barriers.add(token, confirmed=())
    world.publish(0, "room", bytes([number]))


def received(process):
    return [payload[0] for _, _, payload in process.delivered]


def test_questions_are_not_repeated_during_a_broker_outage():
    world, caller, _ = pair()
    callers = 10
    world.outage(3.0)
    world.run_for(0.1)
    token = caller.engine.seen_tokens.all_changes(DEFAULT_SCOPE)
    calls = []
    for _ in range(callers):
        calls.append(caller.call(seen_by_all(caller.dispatcher, token, None)))
        calls.append(caller.call(CatchUp(caller.dispatcher).steps(inf)))
    before = caller.sent.copy()
    world.run_for(2.8)
    repeats = caller.sent - before
    assert repeats["Ask"] + repeats["Digest"] < callers
    world.run_until(lambda: all(call.is_done for call in calls), within=1.0)


def test_tokens_share_a_question_during_a_broker_outage():
    world, publisher, reader = pair()
    roomy(publisher)
    world.outage(3.0)
    before = publisher.sent["Ask"]
    for number in range(25):
        world.run_for(0.1)
        publish_behind_a_barrier(world, number)
    assert publisher.sent["Ask"] - before <= 2  # one is the ledger's
    world.run_for(3.0)  # the question is lost if the reader reconnects last, and is repeated
    assert received(reader) == [*range(25)]
