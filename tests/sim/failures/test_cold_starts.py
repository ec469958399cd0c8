"""A starved node gets time for its handshakes, but dead connections and losses are repaired."""

import pytest

from crdtpubsub._protocol.engine.membership.links import PATIENCE_MIN_S
from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.cpu import IDLE_CORES
from tests.sim.clusters import OneSeed
from tests.sim.sites import seconds_until

NODES = 10
NEWCOMER = NODES


class DeadFirstConnections(OneSeed):
    """The first connection in each of the directions `dead` drops all frames."""

    dead = ()

    def __init__(self):
        self._first_dials = {}
        super().__init__(1, NODES, settle=True)

    def send(self, link, data):
        direction = (link.owner.index, link.peer.index)
        if direction in self.dead:
            dial = (link, link.dials)
            if self._first_dials.setdefault(direction, dial) == dial:
                return
        super().send(link, data)


def has_formed(world):
    peers = [peer for process in world.slots for peer in process.engine.peers()]
    return sum(peer.linked for peer in peers) == len(world.slots) * (len(world.slots) - 1)


@pytest.mark.parametrize(
    "dead",
    [[(0, NEWCOMER)], [(5, NEWCOMER)], [(NEWCOMER, 5)], [(5, NEWCOMER), (NEWCOMER, 5)]],
    ids=["from the seed", "inward", "outward", "both ways"],
)
def test_dead_first_connection_is_replaced_after_five_seconds(dead):
    world = DeadFirstConnections()
    world.dead = dead
    world.add_node()
    seconds = seconds_until(world, lambda: has_formed(world), step_s=0.1)
    assert PATIENCE_MIN_S < seconds < PATIENCE_MIN_S + 2.5


@pytest.mark.nightly
def test_cluster_with_two_starved_nodes_forms():
    """Early redials, or a whole digest from each node in each second, make this take longer."""
    world = World(1, nodes=24, weather=Weather(delay_s=0.002, jitter_s=0.002))
    for i in (22, 23):
        world.throttle(i, 1.5 * IDLE_CORES)
    for i in range(24):
        world.join(i, "room")
    while not (has_formed(world) and len(world.views("room")) == 1):
        assert world.now < 65
        world.run_for(2.0)
