"""A node starts and publishes while its only seed is down."""

import pytest

from crdtpubsub.engine.membership.peers import Peer
from crdtpubsub.engine.membership.seed_wait import REJOIN_S, SeedWait
from crdtpubsub.sim import World
from crdtpubsub.wire.messages import NodeInfo, ProcessInfo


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
