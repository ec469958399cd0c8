"""The records, reviews and interpreter steps that jobs cause."""

import inspect
from collections import Counter

import pytest

from crdtpubsub._protocol.delivery.jobs.borrower import LOOK_S, Borrower
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub.sim import Weather
from crdtpubsub.sim.jobs.worker import SimulatedWorker, job_payload
from tests.sim.helpers import nightly
from tests.sim.prefetching import (
    CHANNEL,
    GROUP,
    SCOPE,
    add_worker,
    cluster,
    job,
    names,
    publish,
    waiting,
)
from tests.support.steps import steps

PUBLISHER, WORKER = range(2)
ONE_HOST = Weather(delay_s=0.0001, jitter_s=0.0)


@pytest.fixture
def calls(monkeypatch):
    counts = Counter()

    def count(cls, name):
        method = getattr(cls, name)

        def counted(*arguments, **options):
            counts[name] += 1
            return method(*arguments, **options)

        monkeypatch.setattr(cls, name, counted)

    count(Lender, "review")
    count(Lender, "on_credit")
    count(Lender, "on_report")
    count(Borrower, "accept")
    count(Borrower, "on_recall")
    count(Borrower, "_look")
    return counts


@pytest.mark.parametrize("work_s", [0.00001, 0.0003])
def test_worker_with_a_backlog_asks_for_half_its_prefetch_or_more(calls, work_s):
    world = cluster(2, weather=ONE_HOST)
    worker = add_worker(world, WORKER, prefetch=20)
    publish(world, PUBLISHER, *[job(number, work_s) for number in range(400)])
    world.run_for(1.0)
    assert names(worker) == [str(number) for number in range(400)]
    looks = 400 * work_s / LOOK_S + 1  # each grants whatever room there is
    assert calls["on_credit"] <= 400 / 10 + looks


@pytest.mark.parametrize("prefetch", [None, 0, 10])
def test_lone_short_job_causes_one_look(calls, prefetch):
    world = cluster(2, weather=ONE_HOST)
    worker = add_worker(world, WORKER, prefetch=prefetch)
    for number in range(10):
        publish(world, PUBLISHER, job(number, 0.0001))
        world.run_for(10 * LOOK_S)
    assert len(worker.runs) == 10
    assert calls["_look"] == 10


def test_fast_worker_with_a_prefetch_of_one_asks_for_two_jobs_at_once(calls):
    world = cluster(2, weather=ONE_HOST)
    worker = add_worker(world, WORKER, prefetch=1)
    publish(world, PUBLISHER, *[job(number, 0.00001) for number in range(100)])
    world.run_for(1.0)
    assert len(worker.runs) == 100
    assert calls["on_credit"] <= 55


def test_workers_of_a_node_share_a_report(calls):
    world = cluster(2, weather=ONE_HOST)
    workers = [add_worker(world, WORKER, prefetch=None) for _ in range(10)]
    publish(world, PUBLISHER, *[job(number, 0.00001) for number in range(100)])
    world.run_for(1.0)
    assert world.slots[PUBLISHER].engine.counters["jobs_finished"] == 100
    assert calls["on_report"] <= len(workers) + 1  # each reports its first job at once
    assert calls["on_recall"] == 0


def test_first_job_without_a_key_leaves_a_worker_that_is_behind():
    world = cluster(2, weather=ONE_HOST)
    workers = [add_worker(world, WORKER, prefetch=None) for _ in range(2)]
    publish(world, PUBLISHER, *[job(number, 10.0, key=b"a") for number in range(2)])
    world.run_for(0.1)
    publish(world, PUBLISHER, *[job("free", 0.00001) for _ in range(10)])
    world.run_for(0.1)
    assert sorted(map(names, workers)) == [["0", "1"], ["free"] * 10]


# ---------------------------------------------------------------- at ten times the size


def add_waiting_jobs(world, size):
    publish(world, PUBLISHER, *[job_for("idle", GROUP) for _ in range(20 * size)])


def add_backlog(world, size):
    publish(world, PUBLISHER, *[job("late", 0.01) for _ in range(20 * size)])


def add_queue(world, channel, group):
    """Add a queue whose only worker is busy, while another job waits."""
    name = QueueName(SCOPE, channel, group)
    SimulatedWorker(world.slots[WORKER], name, f"{channel}/{group}", prefetch=0)
    publish(world, PUBLISHER, job_for(channel, group), job_for(channel, group))


def job_for(channel, group):
    return Outgoing(SCOPE, channel, job_payload("long", 1000.0), queue=group)


def add_channels(world, size):
    for number in range(size):
        add_queue(world, f"channel-{number}", GROUP)


def add_groups(world, size):
    for number in range(size):
        add_queue(world, "other", f"group-{number}")


def add_readers(world, size):
    name = QueueName(SCOPE, CHANNEL, GROUP)
    SimulatedWorker(world.slots[WORKER], name, "many", prefetch=0, readers=5 * size)


def steps_per_job(add_load, size):
    """Count the steps of the job modules, in both nodes, for jobs that arrive one by one."""
    world = cluster(2, weather=ONE_HOST)
    add_worker(world, WORKER)
    add_load(world, size)
    world.run_for(1.0)
    counters = world.slots[PUBLISHER].engine.counters
    finished_before = counters["jobs_finished"]

    def work():
        for number in range(30):
            publish(world, PUBLISHER, job(number, 0.01))
            world.run_for(0.02)

    return steps_in_job_modules(work) / (counters["jobs_finished"] - finished_before)


def steps_in_job_modules(act):
    def is_in_job_module():
        stepping = inspect.currentframe().f_back.f_back  # below the callback of `steps`
        return "delivery.jobs" in stepping.f_globals.get("__name__", "")

    return steps(act, is_in_job_module)


@pytest.mark.parametrize(
    "add_load", [add_waiting_jobs, *nightly(add_backlog, add_channels, add_groups, add_readers)]
)
def test_cost_of_a_job_does_not_grow_at_ten_times_the_size(add_load):
    assert steps_per_job(add_load, 100) < 1.2 * steps_per_job(add_load, 10)


def test_jobs_of_a_closed_scope_cost_nothing_while_no_node_can_adopt_them():
    def idle_steps(count):
        world = cluster(1)
        publish(world, PUBLISHER, *[job_for(CHANNEL, GROUP) for _ in range(count)])
        world.close_scope(PUBLISHER, SCOPE)
        world.run_for(1.0)
        assert waiting(world.slots[PUBLISHER]) == count
        return steps_in_job_modules(lambda: world.run_for(1.0))

    assert idle_steps(500) < 1.2 * idle_steps(50)
