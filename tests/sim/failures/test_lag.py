"""A peer that stays behind is named in one warning, and a busy one gets a large send window."""

from functools import partial

import pytest

from crdtpubsub._protocol.delivery.buffers.lag import BEHIND_S, LASTING_S
from crdtpubsub._protocol.delivery.buffers.window import WINDOW_MIN_BYTES
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.messaging.accounting import ACK_LATEST_S
from crdtpubsub.config import Config
from crdtpubsub.sim import Weather
from tests.sim import backlogs
from tests.sim.backlogs import flood
from tests.sim.clusters import Mesh

slow_world = partial(backlogs.slow_world, config=Config())


def warnings(world, i=0):
    return [note for note in world.slots[i].notes if note.kind == "peer_behind"]


def keep_behind(world, lag_s, seconds):
    """Queue `lag_s` of messages from node 0 to node 1, and then as many as that link carries."""
    flood(world, [(0, 1)], seconds=lag_s)
    for _ in range(round(seconds)):
        world.run_for(1.0)
        flood(world, [(0, 1)], seconds=1.0)


def test_peer_that_stays_behind_is_named_once_with_its_lag():
    world = slow_world()
    keep_behind(world, lag_s=8.0, seconds=BEHIND_S + LASTING_S - 1)
    assert not warnings(world)
    keep_behind(world, lag_s=0.0, seconds=20.0)
    (warning,) = warnings(world)
    slow = world.slots[1].engine.info
    assert warning.subject == slow.node
    assert warning.text.startswith(tuple(f"{slow.name} at {slow.endpoint} is {x} s" for x in "789"))
    assert not warnings(world, 1) + warnings(world, 2)


def test_bursts_that_the_peer_works_off_are_silent():
    world = slow_world()
    for _ in range(3):
        flood(world, [(0, 1)], seconds=12.0)
        world.run_for(16.0)
    assert not warnings(world)


def test_outage_that_hides_no_peer_is_not_reported_as_lag(monkeypatch):
    world = slow_world()
    process = world.slots[0]
    flood(world, [(0, 1)])
    monkeypatch.setattr(process.sender, "on_acknowledged", lambda *_: None)
    world.run_for(30.0)
    assert process.engine.is_visible(world.slots[1].node)
    assert not warnings(world)


@pytest.mark.parametrize("busy", [None, 0, 1])
def test_long_turns_of_either_node_do_not_count_as_a_slow_line(busy):
    world = Mesh(1, 2, settle=True)
    world.join(1, "bulk1")
    world.run_for(1.0)
    flood(world, [(0, 1)], seconds=0.1)  # measures the round trip without load
    world.run_for(1.0)
    world.network.weather = Weather(delay_s=0.3, jitter_s=0.02)
    if busy is not None:
        world.slots[busy].sender.turn_s = 0.3
    flood(world, [(0, 1)], seconds=10.0)
    world.run_for(2.0)
    window = world.slots[0].sender.bound[world.slots[1].node].outbox.window
    assert (window.bytes >= 4 * WINDOW_MIN_BYTES) == (busy is not None)


@pytest.mark.parametrize(("turn_s", "is_collected"), [(0.1, False), (0.3, True)])
def test_small_messages_are_collected_for_a_very_busy_peer(turn_s, is_collected):
    world = Mesh(1, 2, settle=True)
    world.join(1, "room")
    world.slots[1].sender.turn_s = turn_s
    world.run_for(1.0)
    outbox = world.slots[0].sender.bound[world.slots[1].node].outbox
    for _ in range(300):
        world.slots[0].publish(Outgoing("default", "room", b"x"))
        world.run_for(0.01)
    assert (outbox.seq < 150) == is_collected
    world.run_for(2 * ACK_LATEST_S + 0.1)
    assert not outbox.has_messages
    assert outbox.outbound.acknowledged == 300
