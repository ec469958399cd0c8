"""The schedule and the bookkeeping of the benchmark of free workers."""

import asyncio
from random import Random

import pytest

from benchmarks import free_workers
from benchmarks.free_workers import Job, Results, draw_schedule, ideal_waits_s


def test_schedule_is_seeded_and_has_the_stated_load() -> None:
    schedule = draw_schedule(Random(1), 1000, longest_s=1.0)
    assert schedule == draw_schedule(Random(1), 1000, longest_s=1.0)
    works_s = [job.work_s for job in schedule]
    assert sum(works_s) / (4 * schedule[-1].at_s) == pytest.approx(0.7)
    for low_s in 0.001, 0.01, 0.1:
        assert 280 < sum(low_s <= work_s < 10 * low_s for work_s in works_s) < 390


def test_ideal_queue_gives_a_job_to_the_first_free_worker() -> None:
    schedule = [Job(0, 9), Job(0, 9), Job(0, 3), Job(0, 9), Job(1, 1), Job(2, 1), Job(20, 1)]
    assert ideal_waits_s(schedule) == [0, 0, 0, 0, 2, 2, 0]


def test_wait_ends_if_a_job_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(free_workers, "GIVE_UP_S", 0.01)
    results = Results(jobs=0)
    results.done[:] = [1, 0, 2, 0]
    assert asyncio.run(results.wait_until_done(3))
    assert not asyncio.run(results.wait_until_done(4))
