"""The records and reviews that jobs cause, in counted calls."""

from collections import Counter

import pytest

from crdtpubsub._protocol.delivery.jobs.borrower import LOOK_S, Borrower
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub.sim import Weather
from tests.sim.prefetching import add_worker, cluster, job, keep_busy, names, publish, waiting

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
    count(Borrower, "accept")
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


def test_fast_worker_with_a_prefetch_of_one_asks_for_two_jobs_at_once(calls):
    world = cluster(2, weather=ONE_HOST)
    worker = add_worker(world, WORKER, prefetch=1)
    publish(world, PUBLISHER, *[job(number, 0.00001) for number in range(100)])
    world.run_for(1.0)
    assert len(worker.runs) == 100
    assert calls["on_credit"] <= 55


def test_slow_worker_refills_its_whole_prefetch_at_the_next_look():
    world = cluster(2, weather=ONE_HOST)
    worker = add_worker(world, WORKER, prefetch=10)
    publish(world, PUBLISHER, *[job(number, 1.0) for number in range(30)])
    world.run_for(1.0 + 3 * LOOK_S)
    assert len(worker.runs) == 2
    assert len(worker.unread) == 10


def test_job_that_joins_a_backlog_causes_no_review(calls):
    world = cluster(2)
    worker = add_worker(world, WORKER)
    keep_busy(world, PUBLISHER, work_s=1.0)
    publish(world, PUBLISHER, job("first"))
    calls.clear()
    publish(world, PUBLISHER, *[job(number) for number in range(50)])
    assert waiting(world.slots[PUBLISHER]) == 51
    assert calls["review"] == 0
    world.run_for(3.0)
    assert names(worker) == ["long", "first", *map(str, range(50))]


def test_jobs_of_a_batch_are_queued_with_one_call_for_each_worker(calls):
    world = cluster(2)
    workers = [add_worker(world, WORKER, prefetch=None) for _ in range(5)]
    publish(world, PUBLISHER, *[job(number) for number in range(100)])
    world.run_for(1.0)
    got = [[*map(int, names(worker))] for worker in workers]
    assert all(numbers == sorted(numbers) for numbers in got)
    assert sorted(number for numbers in got for number in numbers) == [*range(100)]
    assert calls["accept"] <= 2 * len(workers)
