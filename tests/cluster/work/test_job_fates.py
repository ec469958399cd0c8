"""No job is lost when its worker or its publisher ends, and none runs twice without a cause.

Each node is a process with default settings. A new worker stays in its first job until the test
lets it go on or end, so the other jobs that it was lent are unread.
"""

import json
import signal
from collections import defaultdict
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from operator import call
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from crdtpubsub import Config
from tests.support.processes.cluster import WAIT_S, suspend
from tests.support.processes.team import Team, running_team
from tests.support.processes.workers import QUICK, Worker
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(240)]

PROGRAM: Final = (Path(__file__).parents[1] / "fate_program.py").read_text("utf-8")
NIGHTLY: Final = ("seeds", "redis", "sharded seeds")
JOBS: Final = [*range(60)]
MIB: Final = 1024 * 1024
FLOOD: Final = Config().jobs_bytes_max // MIB + 16
"""This many jobs of 1 MiB exceed the limit."""

INTERRUPTIONS: Final = ("raise", "cancel", "exit", "kill")
EXIT_CODES: Final = {"raise": 1, "cancel": 1}


class Run(NamedTuple):
    worker: str
    redelivered: bool


class Drill:
    def __init__(self, team: Team) -> None:
        self.team = team
        self.publisher: Worker
        self._journal = team.directory / "journal"
        self._journal.touch()
        # Over a broker, a killed node cannot be told from a silent one.
        self._patience_s = WAIT_S + (Config().resume_s if team.has_broker else 0)

    def start_publisher(self) -> Worker:
        self.publisher = self.team.start("publisher")
        return self.publisher

    def start_worker(self, name: str, *, is_held: bool = True) -> Worker:
        worker = self.team.start(name, PROGRAM)
        worker.ask("wait_until_subscribed")
        if not is_held:
            release(worker)
        return worker

    def start_with_backlog(self, *names: str) -> list[Worker]:
        """Start the publisher and these workers, and return once each is in its first job."""
        self.start_publisher()
        workers = [self.start_worker(name) for name in names]
        self.publisher.ask("wait_for_workers", len(workers))
        self.publisher.ask("publish", JOBS)
        self.wait_until_busy(*workers)
        return workers

    def end_publisher(self, ending: str) -> None:
        if ending == "kill":
            self.publisher.ask("flush")
            self.publisher.kill()
        else:
            self.publisher.close()

    def runs(self, event: str = "start") -> dict[int, list[Run]]:
        runs = defaultdict(list)
        *lines, _unfinished = self._journal.read_text("utf-8").split("\n")
        for its_event, job, worker, redelivered in map(json.loads, lines):
            if its_event == event:
                runs[job].append(Run(worker, redelivered))
        return dict(runs)

    def jobs_of(self, worker: Worker) -> list[int]:
        """Return the jobs that a worker has started."""
        return [job for job, runs in self.runs().items() if worker.name in dict(runs)]

    def wait_until_busy(self, *workers: Worker) -> None:
        wait_until(
            lambda: all(map(self.jobs_of, workers)), self._describe, timeout=self._patience_s
        )

    def wait_until_finished(self, jobs: Collection[int]) -> None:
        def missing() -> list[int]:
            return sorted({*jobs} - self.runs("end").keys())

        wait_until(
            lambda: not missing(),
            lambda: f"{missing()} are unfinished; {self._describe()}",
            timeout=self._patience_s,
            poll_s=0.02,
        )

    def wait_for_counter(self, name: str, count: int, *nodes: Worker) -> None:
        def total() -> int:
            return sum(node.ask("counters")[name] for node in nodes)

        wait_until(lambda: total() >= count, lambda: f"{name} is {total()}", timeout=WAIT_S)

    def _describe(self) -> str:
        return f"started: {self.runs()}; logged: {self.team.warnings()}"

    def assert_ran_once(self, jobs: Collection[int], *, but: Collection[int] = ()) -> None:
        """Assert that each job started once, and the interrupted ones again as redelivered."""
        runs = self.runs()
        starts = {job: len(its_runs) for job, its_runs in runs.items()}
        assert starts == {job: 2 if job in but else 1 for job in jobs}
        assert all(runs[job][1].redelivered for job in but), runs

    def redelivered(self) -> set[int]:
        return {job for job, runs in self.runs().items() if any(x.redelivered for x in runs)}


def release(*workers: Worker) -> None:
    for worker in workers:
        worker.ask("end_job", "go on")


def end(worker: Worker, ending: str) -> None:
    """End a worker that is in its first job. `exit` needs one with the name `daemon`."""
    if ending == "kill":
        worker.kill()
        return
    if ending == "exit":
        worker.send_command("exit")
    elif ending == "drain":
        worker.ask("drain")
        worker.send_command("end_job", "go on")
    else:
        worker.send_command("end_job", ending)
    assert worker.wait() == EXIT_CODES.get(ending, 0)


def drain(*workers: Worker) -> None:
    """Afterwards the journal is complete: it has any needless repeat that was on its way."""
    for worker in workers:
        worker.send_command("drain")
        assert worker.wait() == 0


@contextmanager
def paused(process: Worker) -> Iterator[None]:
    suspend(process.pid)
    try:
        yield
    finally:
        process.signal(signal.SIGCONT)


@pytest.fixture(params=["local", *[pytest.param(x, marks=pytest.mark.nightly) for x in NIGHTLY]])
def drill(request, tmp_path) -> Iterator[Drill]:
    with running_team(tmp_path, request.param) as team:
        yield Drill(team)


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


@pytest.mark.parametrize("ending", ["exit", "kill"])
def test_rolling_restart_after_the_publisher_has_ended(drill, ending):
    ann, bob = drill.start_with_backlog("ann", "bob")
    interrupted = drill.jobs_of(bob)
    drill.end_publisher(ending)
    end(ann, "break")
    new_ann = drill.start_worker("new ann")
    end(bob, "cancel")
    new_bob = drill.start_worker("new bob")
    drill.wait_until_busy(new_ann, new_bob)
    release(new_ann, new_bob)
    drill.wait_until_finished(JOBS)
    drain(new_ann, new_bob)
    drill.assert_ran_once(JOBS, but=interrupted)
    if ending == "exit":
        assert drill.redelivered() == {*interrupted}
    assert drill.team.warnings() == []


def test_worker_is_killed_after_the_publisher_has_exited(drill):
    """The job that it was running may be lost, but it has a backup too."""
    victim, *others = drill.start_with_backlog("victim", "ann", "bob")
    interrupted = drill.jobs_of(victim)
    drill.end_publisher("exit")
    victim.kill()
    release(*others)
    drill.wait_until_finished(JOBS)
    drain(*others)
    drill.assert_ran_once(JOBS, but=interrupted)
    assert drill.team.warnings() == []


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


def assert_only_logged_a_take_up(team: Team) -> None:
    lines = team.warnings()
    if team.setup != "local":  # the publisher cannot know that a worker will start on its host
        lines = [line for line in lines if not line.startswith("publisher: saved ")]
    assert {"took up" in line for line in lines} == {True}, lines


def test_only_worker_restarts_after_the_publisher_has_exited(drill):
    (old,) = drill.start_with_backlog("old")
    drill.end_publisher("exit")
    end(old, "break")
    new = drill.start_worker("new", is_held=False)
    drill.wait_until_finished(JOBS)
    drain(new)
    drill.assert_ran_once(JOBS)
    assert (drill.jobs_of(new), drill.redelivered()) == (JOBS[1:], set())
    assert_only_logged_a_take_up(drill.team)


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


def test_publish_waits_for_a_slow_worker(drill):
    publisher = drill.start_publisher()
    worker = drill.start_worker("slow")
    publisher.ask("wait_for_workers", 1)
    publisher.ask("begin_flood", FLOOD, MIB)
    drill.wait_for_counter("jobs_limit_waits", 1, publisher)
    release(worker)
    assert publisher.ask("end_flood") == FLOOD
    drill.wait_until_finished(range(FLOOD))
    drain(worker)
    drill.assert_ran_once(range(FLOOD))
    assert drill.jobs_of(worker) == [*range(FLOOD)]
    assert drill.team.warnings() == []


def test_publish_raises_at_the_limit_without_a_worker(drill):
    publisher = drill.start_publisher()
    drain(drill.start_worker("old"))
    accepted = publisher.ask("flood", FLOOD, MIB)
    assert accepted == Config().jobs_bytes_max // MIB
    new = drill.start_worker("new", is_held=False)
    drill.wait_until_finished(range(accepted))
    drain(new)
    drill.assert_ran_once(range(accepted))
    assert drill.team.warnings() == []


BRIEF_PATIENCE: Final = {**QUICK, "resume_s": 1.0}
"""The others give a paused node up after seconds. Its own timers are then overdue too."""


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


def test_worker_that_wakes_alone_has_its_unread_jobs_as_redelivered(drill):
    """No node is left to report that they are finished."""
    drill.team.config = BRIEF_PATIENCE
    sleeper, other = drill.start_with_backlog("sleeper", "other")
    drill.publisher.ask("flush")
    with paused(sleeper):
        release(other)
        drill.wait_until_finished(JOBS)
        other.kill()
        drill.publisher.kill()
    drill.wait_for_counter("jobs_adopted", 1, sleeper)
    release(sleeper)
    drain(sleeper)
    repeats = [runs[1] for runs in drill.runs().values() if len(runs) > 1]
    assert {*repeats} == {Run("other", redelivered=True), Run("sleeper", redelivered=True)}
