"""No job is lost when its worker or its publisher ends, and none runs twice without a cause.

Each node is a process with default settings. A new worker stays in its first job until the test
lets it go on or end, so the other jobs that it was lent are unread.
"""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from operator import call

import pytest

from tests.support.processes.drill import JOBS, Drill, drain, end, paused, release
from tests.support.processes.team import (
    LONG,
    running_team,
    short_jobs,
    wait_for_jobs,
    wait_for_waiting_jobs,
)
from tests.support.processes.workers import QUICK

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(240)]

INTERRUPTIONS = ("raise", "cancel", "exit", "terminate", "kill")
BRIEF_PATIENCE = {**QUICK, "resume_s": 1.0}
"""The others give a paused node up after seconds. Its own timers are then overdue too."""


@pytest.fixture
def drill(request, tmp_path):
    with running_team(tmp_path, request.param) as team:
        yield Drill(team)


def locally_and_nightly_on(network):
    cases = ["local", pytest.param(network, marks=pytest.mark.nightly)]
    return pytest.mark.parametrize("drill", cases, indirect=True)


@locally_and_nightly_on("redis")
@pytest.mark.parametrize("ending", ["break", "drain", "sys.exit(0)", *INTERRUPTIONS])
def test_worker_ends_while_the_publisher_runs(drill, ending):
    leaver, stayer = drill.start_with_backlog("daemon" if ending == "exit" else "leaver", "stayer")
    interrupted = drill.jobs_of(leaver) if ending in INTERRUPTIONS else []
    end(leaver, ending)
    release(stayer)
    drill.wait_until_finished(JOBS)
    drill.wait_for_counter("jobs_finished", len(JOBS), drill.publisher)
    drain(stayer)
    drill.assert_ran_once(JOBS, but=interrupted)
    if ending != "kill":  # then the publisher cannot know which jobs were unread
        assert drill.redelivered() == {*interrupted}
        assert drill.publisher.ask("counters")["jobs_failed"] == (ending == "raise")
    assert drill.team.warnings() == []


@locally_and_nightly_on("redis")
@pytest.mark.parametrize("ending", ["exit", "kill"])
def test_new_workers_share_the_jobs_of_an_ended_publisher(drill, ending):
    old = drill.start_with_backlog("ann", "bob")
    running = [*drill.runs()]
    drill.end_publisher(ending)
    new = [drill.start_worker(name) for name in ("cat", "dan")]
    drill.wait_until_busy(*new)
    release(*new)
    drill.wait_until_finished({*JOBS}.difference(running))
    release(*old)
    drill.wait_until_finished(JOBS)
    drain(*old, *new)
    drill.assert_ran_once(JOBS)
    if ending == "exit" or not drill.team.has_broker:  # or the publisher may only be cut off
        assert drill.redelivered() == set()
    assert drill.team.warnings() == []


@locally_and_nightly_on("seeds")
def test_worker_is_killed_after_the_publisher_has_exited(drill):
    """Each adopted job has a new copy, also the one that was running."""
    victim, *others = drill.start_with_backlog("victim", "ann", "bob")
    interrupted = drill.jobs_of(victim)
    drill.end_publisher("exit")
    victim.kill()
    release(*others)
    drill.wait_until_finished(JOBS)
    drain(*others)
    drill.assert_ran_once(JOBS, but=interrupted)
    assert drill.team.warnings() == []


@locally_and_nightly_on("sharded seeds")
@pytest.mark.parametrize("ending", ["break", "kill"])
def test_only_worker_restarts(drill, ending):
    (old,) = drill.start_with_backlog("old")
    interrupted = drill.jobs_of(old) if ending == "kill" else []
    end(old, ending)
    meanwhile = [len(JOBS) + job for job in JOBS]
    drill.publisher.ask("publish", meanwhile)
    new = drill.start_worker("new", is_held=False)
    drill.wait_until_finished(JOBS + meanwhile)
    drain(new)
    drill.assert_ran_once(JOBS + meanwhile, but=interrupted)
    assert drill.team.warnings() == []


def assert_only_logged_a_take_up(team):
    lines = team.warnings()
    if team.setup != "local":  # the publisher cannot know that a worker will start on its host
        lines = [line for line in lines if not line.startswith("publisher: saved ")]
    assert {"took up" in line for line in lines} == {True}, lines


@locally_and_nightly_on("seeds")
@pytest.mark.parametrize("order", ["publisher first", "publisher last", "together"])
def test_all_processes_stop_and_start_again(drill, order):
    ann, bob = drill.start_with_backlog("ann", "bob")
    interrupted = drill.jobs_of(bob)
    stops = [partial(end, ann, "break"), partial(end, bob, "cancel")]
    stops.insert(0 if order == "publisher first" else 2, drill.publisher.close)
    with ThreadPoolExecutor(len(stops) if order == "together" else 1) as threads:
        list(threads.map(call, stops))
    new = [drill.start_worker(name) for name in ("new ann", "new bob")]
    drill.wait_until_busy(*new)
    release(*new)
    drill.wait_until_finished(JOBS)
    drain(*new)
    drill.assert_ran_once(JOBS, but=interrupted)
    if order != "together":  # a node then cannot know what another has done with its copies
        assert drill.redelivered() == {*interrupted}
    assert_only_logged_a_take_up(drill.team)


@locally_and_nightly_on("redis")
def test_paused_publisher_counts_no_failure_and_repeats_no_finished_job(drill):
    drill.team.config = BRIEF_PATIENCE
    ann, bob = drill.start_with_backlog("ann", "bob")
    publisher = drill.publisher
    publisher.ask("flush")
    with paused(publisher):
        drill.wait_for_counter("jobs_adopted", len(JOBS), ann, bob)
        release(ann)
        running = drill.jobs_of(bob)
        drill.wait_until_finished({*JOBS}.difference(running))
    drill.wait_for_counter("jobs_finished", len(JOBS) - 1, publisher)
    release(bob)
    drill.wait_for_counter("jobs_finished", len(JOBS), publisher)
    drain(ann, bob)
    drill.assert_ran_once(JOBS)
    assert publisher.ask("counters")["jobs_failed"] == 0


@locally_and_nightly_on("seeds")
def test_paused_worker_adopts_nothing_and_drops_what_others_have_finished(drill):
    drill.team.config = BRIEF_PATIENCE
    sleeper, other = drill.start_with_backlog("sleeper", "other")
    interrupted = drill.jobs_of(sleeper)
    drill.publisher.ask("flush")
    with paused(sleeper):
        release(other)
        drill.wait_until_finished(JOBS)
    drill.publisher.ask("wait_for_workers", 2)
    drain(other)
    received = sleeper.ask("counters")["jobs_received"]
    drill.publisher.ask("publish", [len(JOBS)])
    drill.wait_for_counter("jobs_received", received + 1, sleeper)  # behind the finished ids
    release(sleeper)
    drill.wait_until_finished([len(JOBS)])
    counters = sleeper.ask("counters")
    assert (counters["jobs_adopted"], counters["jobs_failed"]) == (0, 0)
    drain(sleeper)
    drill.assert_ran_once([*JOBS, len(JOBS)], but=interrupted)


# ---------------------------------------------------------------- workers with a prefetch


@pytest.fixture(params=["seeds", "redis", pytest.param("sharded nats", marks=pytest.mark.nightly)])
def team(request, tmp_path):
    with running_team(tmp_path, request.param) as team:
        yield team


def test_killed_worker_loses_no_waiting_job(team):
    """Over a broker, the victim is still listed when the later jobs are published."""
    jobs = [*range(100)]
    publisher = team.start("publisher")
    survivor = team.start_busy_worker("survivor", publisher)
    victim = team.start_busy_worker("victim", publisher)
    publisher.ask("publish", jobs[:50])
    wait_for_waiting_jobs(50, publisher)
    victim.kill()
    publisher.ask("publish", jobs[50:])
    survivor.ask("release")
    repeats = 0 if team.has_broker else 1  # over a broker, its job moves only after `resume_s`
    begun = wait_for_jobs(1 + len(jobs) + repeats, survivor)
    assert (short_jobs(begun), begun.count(LONG)) == (jobs, 1 + repeats)
    assert team.warnings() == []
