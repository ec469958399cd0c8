"""Jobs for workers with a prefetch arrive once, and in order, despite faults."""

import pytest

from tests.sim.prefetching import (
    add_worker,
    cluster,
    job,
    keep_busy,
    names,
    publish,
)

PUBLISHER, WORKER, OTHER = range(3)


@pytest.mark.parametrize("before_s", [0.12, 0.08, 0.04, 0.0])
def test_offer_that_arrives_while_the_publisher_reconnects_is_repeated(before_s):
    world = cluster(2)
    worker = add_worker(world, WORKER)
    keep_busy(world, PUBLISHER, work_s=1.0)
    publish(world, PUBLISHER, job("a"))
    world.run_for(worker.deliveries[0].at + 1.0 - before_s - world.now)
    world.reset(PUBLISHER, WORKER)
    world.run_for(2.0)
    assert names(worker) == ["long", "a"]
