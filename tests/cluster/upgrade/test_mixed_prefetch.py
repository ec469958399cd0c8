"""Workers with a prefetch, beside a publisher or a worker of the last release without it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.cluster.prefetch import (
    LONG,
    Team,
    running_team,
    short_jobs,
    wait_for_jobs,
    wait_for_waiting_jobs,
)
from tests.cluster.workers import Worker
from tests.support.releases import RELEASE_0_8, unpack_release
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(120)]

DAILY: Final = ("seeds", "redis")
NIGHTLY: Final = ("local", "nats", "sharded seeds", "sharded redis")
JOBS: Final = [*range(100)]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack_release(RELEASE_0_8, tmp_path_factory)


@pytest.fixture(params=[*DAILY, *[pytest.param(x, marks=pytest.mark.nightly) for x in NIGHTLY]])
def team(request, tmp_path) -> Iterator[Team]:
    with running_team(tmp_path, request.param) as team:
        yield team


def assert_no_complaints(team: Team, *processes: Worker) -> None:
    for process in processes:
        counters = process.ask("counters")
        assert counters["records_unknown"] == counters["frames_malformed"] == 0
    assert team.warnings() == []


def test_busy_worker_accepts_everything_from_an_old_publisher(team, release):
    old = team.start("old", release)
    worker = team.start_busy_worker("worker", old)
    old.ask("publish", JOBS)
    old.ask("begin_confirmed", "confirmed")
    assert old.ask("results") == ["DELIVERED"]
    old.ask("begin_request", "request")
    wait_until(lambda: worker.ask("jobs_queued") == len(JOBS) + 2)
    worker.ask("release")
    assert old.ask("results") == ["DELIVERED", "worker"]
    assert worker.ask("jobs_begun") == [LONG, *JOBS, "confirmed", "request"]
    assert_no_complaints(team, old, worker)


def test_new_publisher_waits_behind_the_jobs_of_an_old_one(team, release):
    new, old = team.start("new"), team.start("old", release)
    worker = team.start_busy_worker("worker", new)
    new.ask("publish", JOBS[50:])
    wait_for_waiting_jobs(50, new)
    old.ask("publish", JOBS[:50])
    old.ask("flush")
    assert worker.ask("jobs_queued") == 50
    worker.ask("release")
    assert wait_for_jobs(1 + len(JOBS), worker) == [LONG, *JOBS]
    assert_no_complaints(team, new, old, worker)


def test_old_worker_gets_what_a_busy_worker_refuses(team, release):
    publisher = team.start("publisher")
    busy = team.start_busy_worker("busy", publisher)
    old = team.start_worker("old", prefetch=None, package=release)
    publisher.ask("publish", JOBS)
    assert short_jobs(wait_for_jobs(len(JOBS), old)) == JOBS
    for _ in range(2):  # round robin tries the busy worker too
        publisher.ask("begin_confirmed", "confirmed")
        publisher.ask("begin_request", "request")
    assert publisher.ask("results") == ["DELIVERED", "old"] * 2
    assert (busy.ask("jobs_begun"), busy.ask("jobs_queued")) == ([LONG], 0)
    assert_no_complaints(team, publisher, busy, old)


def test_old_worker_that_joins_takes_the_waiting_jobs_and_calls(team, release):
    publisher = team.start("publisher")
    busy = team.start_busy_worker("busy", publisher)
    publisher.ask("publish", JOBS)
    old = team.start("old", release)
    publisher.ask("begin_confirmed", "confirmed")
    publisher.ask("begin_request", "request")
    wait_for_waiting_jobs(len(JOBS) + 2, publisher)
    old.ask("work", {})
    assert publisher.ask("results") == ["DELIVERED", "old"]
    begun = wait_for_jobs(len(JOBS) + 2, old)
    assert [job for job in begun if job != "request"] == [*JOBS, "confirmed"]
    assert_no_complaints(team, publisher, busy, old)


def test_script_hands_its_jobs_over_to_both_releases(team, release):
    publisher = team.start("publisher")
    busy = team.start_busy_worker("busy", publisher)
    old = team.start_worker("old", prefetch=None, package=release)
    script = team.start("script")
    script.ask("publish_and_exit", JOBS, "exit")
    script.close()
    busy.ask("release")
    assert short_jobs(wait_for_jobs(1 + len(JOBS), busy, old)) == JOBS
    assert_no_complaints(team, publisher, busy, old)
