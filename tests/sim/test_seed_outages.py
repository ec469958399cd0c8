"""A node starts and publishes while its only seed is down, or that seed restarts."""

import pytest
import zmq

from crdtpubsub.engine.membership.peers import Peer
from crdtpubsub.engine.membership.seed_wait import REJOIN_S, RETURN_S, SeedWait
from crdtpubsub.sim import World, medium
from crdtpubsub.transport.options import SEED_OPTIONS
from crdtpubsub.wire.messages import NodeInfo, ProcessInfo
from tests.sim.test_subscribing import received, subscribe


class OneSeed(World):
    def _seeds(self):
        return (self._endpoint(0),)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("outage_s", [0.3, 1, 7, 23, 50, 70])
def test_first_message_arrives_or_is_reported(outage_s, seed):
    world = OneSeed(seed, nodes=2, settle=True)
    world.join(1, "news")
    world.goodbye(0)
    world.run_for(1 + 3 * seed)
    publisher, subscriber = world.slots[world.add_node()], world.slots[1]
    world.publish(2, "news", b"first")
    world.run_for(outage_s)
    assert not publisher.engine.awaited("default")
    world.restart(0)
    world.join(0, "news")
    world.run_for(REJOIN_S + 6)
    world.publish(2, "news", b"second")
    world.run_for(1)
    expected = ([b"first", b"second"], []) if outage_s < 60 else ([b"second"], [0])
    assert ([payload for *_, payload in subscriber.delivered], subscriber.gaps_at) == expected
    assert (len(world.slots[0].delivered), world.slots[0].gaps_at) == (1, [])
    assert not publisher.sender.replay.entries


def test_nothing_is_kept_once_another_seed_has_answered():
    world = World(1, nodes=3, settle=True)
    world.goodbye(0)
    publisher = world.slots[world.add_node()]
    world.run_for(0.2)
    assert not publisher.engine.learning


@pytest.mark.parametrize(
    ("host", "endpoint", "later_s", "newer"),
    [
        ("here", "other", 0.01, True),
        ("here", "other", -0.01, False),
        ("there", "seed", 1, True),
        ("there", "seed", -100, False),  # a firewall had refused
        ("there", "other", 1, False),
        ("there", "other", 20, True),
        ("there", "other", 3600, False),  # its clock is wrong
    ],
)
def test_only_nodes_that_clearly_started_later_get_no_replay(host, endpoint, later_s, newer):
    wait = SeedWait(60, 0, ProcessInfo("here", 1, "app", "1", 10**6))
    wait.set_seeds(["seed"], "own")
    wait.refused("seed")
    process = ProcessInfo(host, 2, "app", "1", 10**6 + round(1000 * later_s))
    peer = Peer("id", NodeInfo("id", "name", endpoint, 0, ()), process=process)
    assert wait.is_newer(peer, 30) is newer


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


def test_seed_does_not_wait_once_another_seed_has_introduced_it():
    world = World(1, nodes=3, settle=True)
    world.goodbye(0)
    world.run_for(7)
    world.restart(0)
    assert subscribe(world, 0, "answers") < RETURN_S / 2


@pytest.mark.parametrize(
    ("siblings", "endpoint", "later_s", "expects"),
    [
        (True, "seed", -0.1, True),  # the workers of a web server start together
        (True, "seed", -5, False),
        (True, "other", -5, True),  # it has returned, and may not know the others that do
        (False, "seed", -0.1, False),
    ],
)
def test_siblings_of_a_new_seed_wait_with_it(siblings, endpoint, later_s, expects):
    wait = SeedWait(60, 0, ProcessInfo("here", 1, "app", "1", 10**6), has_siblings=siblings)
    wait.set_seeds(["seed"], "own")
    wait.introduced(endpoint, ProcessInfo("here", 2, "app", "1", 10**6 + round(1000 * later_s)))
    assert wait.expects_returns(0.1) is expects
