"""The jobs that wait for a free worker outlast a worker that is killed."""

import pytest

from tests.support.processes.team import (
    LONG,
    running_team,
    short_jobs,
    wait_for_jobs,
    wait_for_waiting_jobs,
)

pytestmark = [pytest.mark.net, pytest.mark.slow]

JOBS = [*range(100)]


@pytest.fixture(params=["seeds", "redis", pytest.param("sharded nats", marks=pytest.mark.nightly)])
def team(request, tmp_path):
    with running_team(tmp_path, request.param) as team:
        yield team


def test_killed_worker_loses_no_job(team):
    """Over a broker, the victim is still listed when the later jobs are published."""
    publisher = team.start("publisher")
    survivor = team.start_busy_worker("survivor", publisher)
    victim = team.start_busy_worker("victim", publisher)
    publisher.ask("publish", JOBS[:50])
    wait_for_waiting_jobs(50, publisher)
    victim.kill()
    publisher.ask("publish", JOBS[50:])
    survivor.ask("release")
    repeats = 0 if team.has_broker else 1  # over a broker, its job moves only after `resume_s`
    begun = wait_for_jobs(1 + len(JOBS) + repeats, survivor)
    assert (short_jobs(begun), begun.count(LONG)) == (JOBS, 1 + repeats)
    assert team.warnings() == []


def test_killed_idle_worker_gets_no_job_of_a_publisher_without_a_backlog(team):
    publisher = team.start("publisher")
    survivor = team.start_worker("survivor")
    victim = team.start_worker("victim")
    publisher.ask("wait_for_workers", 2)
    victim.kill()
    publisher.ask("publish", JOBS)
    assert wait_for_jobs(len(JOBS), survivor) == [*JOBS]
    assert team.warnings() == []
