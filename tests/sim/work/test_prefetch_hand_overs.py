"""A flush and a removal send the waiting jobs to busy workers."""

from contextlib import nullcontext

import pytest

from crdtpubsub._protocol.waits.removal import RemovalCall
from tests.sim.prefetching import (
    CHANNEL,
    SCOPE,
    add_worker,
    cluster,
    job,
    names,
    publish,
    waiting,
    without_demand,
)

PUBLISHER, WORKER, OTHER = range(3)


def long_jobs(count):
    return [job(number, 60.0) for number in range(count)]


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("after_s", [0.0, 0.007, 1.0])
@pytest.mark.parametrize("are_refused", [False, True])
def test_flush_spreads_the_waiting_and_the_returning_jobs_evenly(are_refused, after_s, sharded):
    world = cluster(3, sharded=sharded)
    workers = [add_worker(world, i) for i in (WORKER, OTHER)]
    publisher = world.slots[PUBLISHER]
    with without_demand(publisher) if are_refused else nullcontext():
        publish(world, PUBLISHER, *long_jobs(20))
    world.run_for(after_s)
    flush = publisher.call(publisher.flush_steps(10.0))
    world.run_for(0.5)
    assert flush.is_done
    assert sorted(names(workers[0]) + names(workers[1]), key=int) == [*map(str, range(20))]
    assert abs(len(workers[0].deliveries) - 10) <= 1


def test_flush_leaves_the_later_jobs_waiting():
    world = cluster(2)
    worker = add_worker(world, WORKER)
    publisher = world.slots[PUBLISHER]
    publish(world, PUBLISHER, *long_jobs(3))
    publisher.call(publisher.flush_steps(10.0))
    world.run_for(0.001)
    publish(world, PUBLISHER, job("later"))
    world.run_for(1.0)
    assert (names(worker), waiting(publisher)) == (["0", "1", "2"], 1)


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("after_s", [0.0, 0.007, 1.0])
@pytest.mark.parametrize("are_refused", [False, True])
def test_removed_worker_gets_the_earlier_jobs_before_its_exit(are_refused, after_s, sharded):
    world = cluster(2, sharded=sharded)
    worker = add_worker(world, WORKER)
    publisher = world.slots[PUBLISHER]
    with without_demand(publisher) if are_refused else nullcontext():
        publish(world, PUBLISHER, *long_jobs(5))
    world.run_for(after_s)
    removal = RemovalCall(publisher.dispatcher, SCOPE, CHANNEL)
    publisher.call(removal.steps())
    world.run_for(1.0)
    assert names(worker) == [*map(str, range(5))]
    assert worker.process.exits_at == [5]
