"""Workers in processes that journal each run of a job, and that a test ends in their first job."""

import json
import signal
from collections import defaultdict
from collections.abc import Collection
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from crdtpubsub import (
    Config,
)
from tests.support.processes.cluster import WAIT_S, suspend
from tests.support.processes.team import Team
from tests.support.processes.workers import Worker
from tests.support.waiting import wait_until

PROGRAM = Path(__file__).with_name("drill_program.py").read_text("utf-8")
JOBS = [*range(60)]
EXIT_CODES = {"raise": 1, "cancel": 1, "terminate": -signal.SIGTERM}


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


def release(*workers):
    for worker in workers:
        worker.ask("end_job", "go on")


def end(worker, ending):
    """End a worker that is in its first job. `exit` needs one with the name `daemon`."""
    if ending == "kill":
        worker.kill()
        return
    if ending == "exit":
        worker.send_command("exit")
    elif ending == "terminate":
        worker.signal(signal.SIGTERM)
    elif ending == "drain":
        worker.ask("drain")
        worker.send_command("end_job", "go on")
    else:
        worker.send_command("end_job", ending)
    assert worker.wait() == EXIT_CODES.get(ending, 0)


def drain(*workers):
    """Afterwards the journal is complete: it has any needless repeat that was on its way."""
    for worker in workers:
        worker.send_command("drain")
        assert worker.wait() == 0


@contextmanager
def paused(process):
    suspend(process.pid)
    try:
        yield
    finally:
        process.signal(signal.SIGCONT)
