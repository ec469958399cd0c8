"""What is published after a subscriber's wait arrives, or the subscriber is told."""

import pytest

from crdtpubsub._crdt.delta import PATTERN
from crdtpubsub._protocol.engine.membership.discovery import SEED_REDIAL_S
from crdtpubsub._protocol.engine.replication.join_acks import JoinAcks
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub._protocol.waits.removal import LEARN_MAX_S, RemovalCall
from crdtpubsub._protocol.wire.messages import Seen
from crdtpubsub.sim import World
from tests.sim.clusters import OneSeed
from tests.sim.helpers import sent_messages
from tests.sim.subscribers import begin, subscribe
from tests.sim.subscriptions import run_subscriptions


def test_random_worlds_notice_a_subscriber_that_does_not_wait(pinned):
    def plant(patch):
        patch.setattr(JoinAcks, "request", lambda *_, **__: None)

    pinned(plant, run_subscriptions, "without a gap")


@pytest.mark.parametrize(
    ("first", "second", "waits"),
    [
        ({}, {}, False),
        ({"group": "g"}, {"group": "g"}, False),
        ({"traits": PATTERN}, {"traits": PATTERN}, False),
        ({"traits": PATTERN}, {"channel": "ab"}, False),
        ({}, {"channel": "ab"}, True),
        ({}, {"traits": PATTERN}, True),
        ({}, {"group": "g"}, True),
        ({"group": "g"}, {}, True),
        ({"group": "g"}, {"group": "h"}, True),
        ({"traits": PATTERN}, {"channel": "ab", "group": "g"}, True),
    ],
)
def test_subscriber_waits_only_for_messages_that_peers_do_not_send_yet(first, second, waits):
    world = World(1, 3, settle=True)
    assert subscribe(world, 0, "a*", "first", **first) > 0
    assert bool(subscribe(world, 0, **{"channel": "a*", **second})) is waits


def test_concurrent_subscribers_share_a_round(monkeypatch):
    world = World(1, 3, settle=True)
    world.run_for(SEED_REDIAL_S)
    sent = sent_messages(monkeypatch)
    rounds = [begin(world, 0, f"job.{n}") for n in range(100)]
    assert begin(world, 0, "job.0", "second") is rounds[0]
    world.run_for(0.05)
    assert all(x.done for x in rounds)
    assert [*map(type, sent)].count(Seen) == 2 * 2


@pytest.mark.parametrize("end", ["resume", "crash"])
@pytest.mark.parametrize("pause_s", [0.0, 20.0])
def test_hung_peer_delays_once_and_leaves_a_gap(end, pause_s):
    world = World(1, 3, settle=True)
    world.pause(2)
    assert subscribe(world, 0, "a") >= SILENT_S - 0.001
    world.run_for(pause_s)
    assert 0 < subscribe(world, 0, "b") < 0.05
    assert not world.slots[0].gap_times
    getattr(world, end)(2)
    world.run_for(10.0)
    assert world.slots[0].gap_times
    if end == "resume":
        world.pause(2)
        assert subscribe(world, 0, "c") >= SILENT_S - 0.001


@pytest.mark.parametrize("end", ["crash", "goodbye"])
def test_peer_that_ends_is_not_waited_for(end):
    world = World(1, 3, settle=True)
    getattr(world, end)(2)
    assert subscribe(world, 0, "a") < SILENT_S / 2
    world.run_for(3.0)
    assert not world.slots[0].gap_times


def seconds_to_delete(world, channel):
    process = world.slots[1]
    call = process.call(RemovalCall(process.dispatcher, "default", channel).steps())
    return world.run_until(lambda: call.is_done, within=30)


def seconds_to_subscribe(world, channel):
    waiting = begin(world, 1, channel)
    return world.run_until(lambda: waiting is None or waiting.done, within=30)


@pytest.mark.parametrize(
    ("seconds_to_call", "wait_s"), [(seconds_to_delete, LEARN_MAX_S), (seconds_to_subscribe, 0.5)]
)
def test_timeout_shortens_only_the_waits_for_the_same_node(seconds_to_call, wait_s):
    world = OneSeed(1, nodes=1)
    world.pause(0)
    new = world.slots[world.add_node()]
    assert seconds_to_call(world, "a") >= wait_s - 0.01
    assert seconds_to_call(world, "b") < 0.3
    new.engine.cluster.discovery.on_named("tcp://10.0.0.99:7400")
    assert seconds_to_call(world, "c") >= wait_s - 0.01
