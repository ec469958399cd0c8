"""Jobs for workers with a prefetch arrive once, and in order, despite faults."""

import pytest

from crdtpubsub.config import Config
from tests.sim.prefetching import (
    SCOPE,
    add_worker,
    cluster,
    job,
    keep_busy,
    names,
    publish,
    refusals,
    waiting,
)

PUBLISHER, WORKER, OTHER = range(3)


@pytest.mark.parametrize("before_s", [0.12, 0.08, 0.04, 0.0])
def test_credit_that_arrives_while_the_publisher_reconnects_is_repeated(before_s):
    world = cluster(2)
    worker = add_worker(world, WORKER)
    keep_busy(world, PUBLISHER, work_s=1.0)
    publish(world, PUBLISHER, job("a"))
    world.run_for(worker.runs[0].started_at + 1.0 - before_s - world.now)
    world.reset(PUBLISHER, WORKER)
    world.run_for(2.0)
    assert names(worker) == ["long", "a"]


def test_refused_job_with_a_token_follows_the_batch_before_it():
    world = cluster(2)
    worker = add_worker(world, WORKER, prefetch=None, max_pending=1)
    publisher = world.slots[PUBLISHER]
    publisher.feed(lambda writer: writer.join(SCOPE, "replies", "ann"))
    token = publisher.engine.seen_tokens.token(SCOPE)
    with publisher.burst():
        publish(world, PUBLISHER, job("long", 1.0), job("a"), job("b", after=token))
    world.run_for(2.0)
    assert (names(worker), refusals(publisher)) == (["long", "a", "b"], 2)


@pytest.mark.parametrize("sharded", [False, True])
def test_idle_worker_that_is_paused_gets_no_job_of_a_publisher_without_a_backlog(sharded):
    world = cluster(3, sharded=sharded)
    paused = add_worker(world, WORKER)
    other = add_worker(world, OTHER)
    if sharded:  # such a node fetches the members at its first job
        publish(world, PUBLISHER, job("first"))
        world.run_for(1.0)
    paused.runs.clear()
    other.runs.clear()
    world.pause(WORKER)
    publish(world, PUBLISHER, *[job(number) for number in range(10)])
    world.run_for(1.0)
    assert names(other) == [str(number) for number in range(10)]


def test_partition_that_outlasts_resume_s_loses_no_job():
    world = cluster(2, config=Config(resume_s=3.0))
    worker = add_worker(world, WORKER)
    publish(world, PUBLISHER, job("long", 0.6), job("waits"))
    world.run_for(0.4)  # until the long job is acknowledged
    world.partition(PUBLISHER)
    world.run_for(20.0)
    assert (waiting(world.slots[PUBLISHER]), len(world.slots[PUBLISHER].losses)) == (1, 0)
    world.heal()
    world.run_for(10.0)
    publish(world, PUBLISHER, job("a", 0.1), job("b"))
    world.run_for(0.5)
    assert names(worker) == ["long", "waits", "a", "b"]


def test_job_for_a_hidden_worker_follows_those_that_wait():
    world = cluster(2)
    worker = add_worker(world, WORKER)
    publish(world, PUBLISHER, job("long", 0.3), job("a"))
    world.run_for(0.1)
    world.partition(PUBLISHER)
    world.run_until(lambda: world.states(PUBLISHER) == {WORKER: "down"}, within=20.0)
    (receipt,) = publish(world, PUBLISHER, job("b"))
    assert receipt.held == (worker.process.node,)
    world.heal()
    world.run_for(10.0)
    assert names(worker) == ["long", "a", "b"]


def test_demand_that_a_full_buffer_keeps_dropping_is_repeated_only_at_intervals():
    world = cluster(2)
    worker = add_worker(world, WORKER)
    publisher = world.slots[PUBLISHER]
    publish(world, PUBLISHER, job("long", 0.5), job("a"))
    world.run_for(0.1)
    world.lag(PUBLISHER, WORKER)
    sender = publisher.sender
    sender.leftover.bytes_max = 0
    sender.backpressure.stall(worker.process.node)
    with publisher.burst():
        publish(world, PUBLISHER, job("keyed", key=b"k"))
    world.run_for(1.0)  # the simulator fails if a node ticks without pause
    world.unlag()
    world.run_for(2.0)
    assert sorted(names(worker)) == ["a", "keyed", "long"]
