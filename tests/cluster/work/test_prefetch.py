"""Jobs go to the worker that is free, and wait at their publisher until there is one."""

from collections.abc import Iterator
from typing import Final

import pytest

from tests.support.processes.cluster import assert_fast
from tests.support.processes.team import (
    LONG,
    Team,
    running_team,
    short_jobs,
    wait_for_jobs,
    wait_for_waiting_jobs,
)

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(120)]

DAILY: Final = ("seeds", "redis", "sharded seeds")
NIGHTLY: Final = ("local", "nats", "sharded redis")
JOBS: Final = [*range(100)]


@pytest.fixture(params=[*DAILY, *[pytest.param(x, marks=pytest.mark.nightly) for x in NIGHTLY]])
def team(request, tmp_path) -> Iterator[Team]:
    with running_team(tmp_path, request.param) as team:
        yield team


def repeats_after_a_kill(team: Team) -> int:
    """Over a broker, a killed worker's job is repeated only after `resume_s`, so after the test."""
    return 0 if team.has_broker else 1


def test_short_jobs_pass_a_long_one(team):
    publisher = team.start("publisher")
    workers = [team.start_worker(name) for name in ("ann", "bob")]
    publisher.ask("publish", [LONG])
    wait_for_jobs(1, *workers)
    publisher.ask("publish", JOBS)
    wait_for_jobs(1 + len(JOBS), *workers)
    busy, free = sorted([worker.ask("jobs_begun") for worker in workers], key=len)
    assert (busy, sorted(free)) == ([LONG], JOBS)
    assert team.warnings() == []


def test_new_worker_takes_the_waiting_jobs_in_order(team):
    publisher = team.start("publisher")
    busy = team.start_busy_worker("busy", publisher)
    publisher.ask("publish", JOBS)
    wait_for_waiting_jobs(len(JOBS), publisher)
    assert wait_for_jobs(len(JOBS), team.start_worker("new")) == JOBS
    assert (busy.ask("jobs_begun"), busy.ask("jobs_queued")) == ([LONG], 0)
    assert team.warnings() == []


def test_new_worker_gets_a_waiting_job_at_once(team):
    publisher, new = team.start("publisher"), team.start("new")
    team.start_busy_worker("busy", publisher)
    publisher.ask("publish", JOBS)
    wait_for_waiting_jobs(len(JOBS), publisher)
    assert_fast(lambda: new.ask("time_first_job"), limit_s=0.1)
    taken = new.ask("jobs_begun")
    assert taken == JOBS[: len(taken)]
    wait_for_waiting_jobs(len(JOBS) - len(taken), publisher)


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
    begun = wait_for_jobs(1 + len(JOBS) + repeats_after_a_kill(team), survivor)
    assert (short_jobs(begun), begun.count(LONG)) == (JOBS, 1 + repeats_after_a_kill(team))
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


def test_jobs_outlast_their_only_worker(team):
    publisher = team.start("publisher")
    victim = team.start_busy_worker("victim", publisher)
    publisher.ask("publish", JOBS)
    wait_for_waiting_jobs(len(JOBS), publisher)
    victim.kill()
    successor = team.start("successor")
    successor.ask("release")
    successor.ask("work", {"prefetch": 0})
    begun = wait_for_jobs(len(JOBS) + repeats_after_a_kill(team), successor)
    assert (short_jobs(begun), begun.count(LONG)) == (JOBS, repeats_after_a_kill(team))
    warnings = team.warnings()
    if team.has_broker:  # on a busy machine, the victim is marked down after the successor's start
        warnings = [text for text in warnings if "without an answer from victim," not in text]
    assert warnings == []


@pytest.mark.parametrize("ending", ["exit", "close", "drain"])
@pytest.mark.parametrize("do_jobs_wait", [False, True], ids=["at once", "once jobs wait"])
def test_script_exits_beside_busy_workers_and_loses_nothing(team, ending, do_jobs_wait):
    publisher = team.start("publisher")
    workers = [team.start_busy_worker(name, publisher) for name in ("ann", "bob")]
    script = team.start("script")
    early = 50 if do_jobs_wait else 0
    if do_jobs_wait:
        script.ask("wait_for_workers", 2)
        script.ask("publish", JOBS[:early])
        wait_for_waiting_jobs(early, script)
    script.ask("publish_and_exit", JOBS[early:], ending)
    script.close()
    wait_for_waiting_jobs(len(JOBS), publisher, *workers)
    assert [worker.ask("jobs_queued") for worker in workers] == [0, 0]
    for worker in workers:
        worker.ask("release")
    assert sorted(short_jobs(wait_for_jobs(2 + len(JOBS), *workers))) == JOBS
    assert team.warnings() == []
