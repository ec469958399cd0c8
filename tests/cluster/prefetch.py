"""Publishers and workers with a prefetch, each in a process of its own."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from tests.cluster.cluster import ROOT, WAIT_S
from tests.cluster.remote import network
from tests.cluster.workers import Worker
from tests.support.waiting import wait_until

PROGRAM: Final = Path(__file__).with_name("prefetch_program.py").read_text("utf-8")
LONG: Final = "long"
"""This job lasts until its worker gets the command `release`."""


class Team:
    """The first process is the seed of a mesh."""

    def __init__(self, directory: Path, setup: str, stack: ExitStack) -> None:
        self._directory = directory
        self._is_sharded = "sharded" in setup
        self._stack = stack
        self._options, self._later_options = stack.enter_context(
            network(setup.removeprefix("sharded "))
        )

    def start(self, name: str) -> Worker:
        process = Worker(ROOT, 0, name, [], PROGRAM)
        self._stack.callback(process.kill)
        assert process.answer() == str(ROOT / "crdtpubsub" / "__init__.py")
        process.ask("start", str(self._directory / name), self._is_sharded, self._options)
        self._options = self._later_options
        return process

    def start_worker(self, name: str, prefetch: int | None = 0) -> Worker:
        worker = self.start(name)
        worker.ask("work", {} if prefetch is None else {"prefetch": prefetch})
        return worker

    def start_busy_worker(self, name: str, publisher: Worker, prefetch: int = 0) -> Worker:
        """Start a worker, and give it a long job. No other worker may have a free place."""
        worker = self.start_worker(name, prefetch)
        publisher.ask("publish", [LONG])
        assert wait_for_jobs(1, worker) == [LONG]
        return worker

    def warnings(self) -> list[str]:
        logs = sorted(self._directory.iterdir())
        return [line for log in logs for line in log.read_text("utf-8").splitlines()]


@contextmanager
def running_team(directory: Path, setup: str) -> Iterator[Team]:
    """`setup` is a kind of network, such as `redis`, or `sharded redis` for a sharded scope."""
    with ExitStack() as stack:
        yield Team(directory, setup, stack)


def wait_for_jobs(count: int, *workers: Worker) -> list[Any]:
    """Wait until the workers have begun that many jobs, and return those of each in turn."""

    def begun() -> list[Any]:
        return [job for worker in workers for job in worker.ask("jobs_begun")]

    wait_until(lambda: len(begun()) >= count, lambda: f"only {begun()} began", timeout=WAIT_S)
    return begun()


def wait_for_waiting_jobs(count: int, publisher: Worker) -> None:
    def waiting() -> int:
        return publisher.ask("counters")["jobs_waiting"]

    wait_until(lambda: waiting() == count, lambda: f"{waiting()} jobs wait", timeout=WAIT_S)


def short_jobs(begun: list[Any]) -> list[int]:
    return sorted(job for job in begun if job != LONG)
