"""A healthy cluster logs no warnings, and a slow reader is named only after 15 s."""

from random import Random

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.queue import Queue
from tests.sim.worlds.broker import BrokerWorld

NEAR = Weather(delay_s=0.002, jitter_s=0.001)
NODES = 3


def publish_for(world, seconds):
    for _ in range(round(seconds / 0.25)):
        for process in world.running():
            if process.closing_since > world.now:
                world.publish(process.index, "room", b"%d at %f" % (process.index, world.now))
        world.run_for(0.25)


@pytest.mark.parametrize("world_type", [World, BrokerWorld])
def test_start_and_rolling_restart_cause_no_warning(world_type):
    world, rng = world_type(1, 0, weather=NEAR), Random(1)
    for _ in range(NODES):
        world.join(world.add_node(), "room")
        publish_for(world, rng.choice([0.25, 1]))
    for index in range(NODES):
        publish_for(world, 3)
        world.close_node(index)
        world.run_until(lambda index=index: not world.slots[index].running, within=5)
        publish_for(world, rng.choice([0.25, 1]))
        world.restart(index)
        world.join(index, "room")
    publish_for(world, 2)
    world.run_for(70)  # the slowest warning, of a seed that has never answered, takes 60 s
    assert len(world.processes) == 2 * NODES
    assert [note for process in world.processes for note in process.notes] == []


class Roomy(World):
    outbox_bytes_max = 2**20


class SlowReader:
    """Node 1 reads five messages a second. Node 0 publishes as fast as its credit allows."""

    def __init__(self):
        self._world = world = Roomy(1, nodes=2, weather=NEAR, settle=True)
        self._publisher, reader = world.slots
        self._queue = Queue(reader.dispatcher.pacing.granter, "default", "slow", 1024, 2**16)
        reader.queues["slow"] = self._queue
        world.join(1, "room", "slow")
        world.run_for(4)
        self._blockers = []

    def run_for(self, seconds, *, publishes=True):
        for _ in range(round(seconds / 0.2)):
            for _ in range(2 if publishes else 0):
                if all(blocker.ready for blocker in self._blockers):
                    self._blockers = []
                    message = Outgoing("default", "room", bytes(4000))
                    self._publisher.publish(message, blockers=self._blockers)
            if self._queue.payloads:
                self._queue.take()
            self._world.run_for(0.2)

    def warnings(self):
        return [note.text for note in self._publisher.notes]


def test_reader_is_named_once_it_has_slowed_a_publisher_for_15_s():
    flow = SlowReader()
    flow.run_for(14.5)
    assert flow.warnings() == []
    flow.run_for(5)
    (warning,) = flow.warnings()
    assert warning.startswith("client 'slow' of ")
    assert warning.endswith("has slowed channel 'room' for 15 s")
