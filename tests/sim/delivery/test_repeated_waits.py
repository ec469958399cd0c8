"""A call that has waited in vain spares later calls the wait for that node, and for no other."""

import pytest

from crdtpubsub._protocol.waits.removal import LEARN_MAX_S, RemovalCall
from tests.sim.clusters import OneSeed
from tests.sim.subscribers import begin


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
