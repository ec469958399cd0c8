"""A node starts and publishes while its only seed is down, or that seed restarts."""

import pytest
import zmq

from crdtpubsub._protocol.engine.membership.discovery import (
    REJOIN_S,
    SEED_START_S,
)
from crdtpubsub._transport.options import SEED_OPTIONS
from crdtpubsub.sim import medium
from tests.sim.clusters import OneSeed
from tests.sim.helpers import seeds
from tests.sim.subscribers import received, subscribe


@pytest.mark.parametrize("seed", seeds(1, nightly=3))
@pytest.mark.parametrize("outage_s", [0.3, 1, 7, 23, 50, 70])
def test_first_message_arrives_or_is_reported(outage_s, seed):
    world = OneSeed(seed, nodes=2, settle=True)
    world.join(1, "news")
    world.goodbye(0)
    world.run_for(1 + 3 * seed)
    publisher, subscriber = world.slots[world.add_node()], world.slots[1]
    world.publish(2, "news", b"first")
    world.run_for(outage_s)
    assert not publisher.engine.unknown("default").awaited
    world.restart(0)
    world.join(0, "news")
    world.run_for(REJOIN_S + 6)
    world.publish(2, "news", b"second")
    world.run_for(1)
    expected = ([b"first", b"second"], []) if outage_s < 60 else ([b"second"], [0])
    assert ([payload for *_, payload in subscriber.delivered], subscriber.gaps_at) == expected
    assert (len(world.slots[0].delivered), world.slots[0].gaps_at) == (1, [])
    assert not publisher.sender.replay.entries


@pytest.mark.parametrize("outage_s", [0.3, 7.05, 23.1, 70.15])
def test_restarted_seed_misses_nothing_after_subscribe_or_publish(outage_s, monkeypatch):
    monkeypatch.setattr(medium, "_REDIAL_MAX_S", dict(SEED_OPTIONS)[zmq.RECONNECT_IVL_MAX] / 1000)
    world = OneSeed(1, nodes=3, settle=True)
    world.join(2, "jobs")
    world.goodbye(0)
    world.run_for(outage_s)
    world.restart(0)
    world.publish(0, "jobs", b"question")
    subscribe(world, 0, "answers")
    world.publish(1, "answers", b"answer")
    world.run_for(1)
    assert (received(world, 2), received(world, 0)) == ([b"question"], [b"answer"])
    assert [slot.gaps_at for slot in world.slots] == [[], [], []]


@pytest.mark.slow
@pytest.mark.parametrize("alone", [True, False])
@pytest.mark.parametrize("cut_s", [4, 30])
def test_first_message_of_a_seed_that_restarts_behind_a_partition(cut_s, alone):
    world = OneSeed(1, nodes=2, settle=True)
    world.join(1, "news")
    world.run_for(5)
    world.goodbye(0)
    world.run_for(1)
    world.restart(0)
    world.partition([0] if alone else [0, world.add_node()])
    world.run_for(3)
    world.publish(0, "news", b"first")
    world.run_for(cut_s - 3)
    world.heal()
    world.run_for(20)
    seed, subscriber = world.slots[:2]
    outcome = received(world, 1), subscriber.gaps_at, seed.losses
    assert outcome == (([b"first"], [], []) if alone else ([], [0], [subscriber.engine.me]))


@pytest.mark.parametrize("script_s", [0.5, SEED_START_S + 1])
def test_restarted_seed_flags_a_gap_for_a_script_that_ended_before_its_cluster_redialled(script_s):
    world = OneSeed(1, nodes=3, settle=True)
    world.join(1, "news")
    world.run_for(5)
    world.goodbye(0)
    world.run_for(1)
    world.restart(0)
    world.partition([0, script := world.add_node()])
    world.publish(script, "news", b"first")
    world.run_for(script_s)
    world.goodbye(script)
    world.run_for(0.1)
    world.heal()
    world.run_for(20)
    assert (received(world, 1), bool(world.slots[1].gaps_at)) == ([], True)
    newcomer = world.slots[world.add_node()]
    world.run_for(3)
    assert not newcomer.gaps_at
