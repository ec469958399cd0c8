"""Publishers and workers, each in a process of its own."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from tests.support.brokers import KINDS
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT, WAIT_S
from tests.support.processes.remote import network
from tests.support.processes.workers import Worker
from tests.support.waiting import wait_until

PROGRAM: Final = Path(__file__).with_name("team_program.py").read_text("utf-8")
LONG: Final = "long"
"""This job lasts until its worker gets the command `release`."""


class Team:
    """On a mesh, the seeds of a process are all earlier ones, so any of them may end."""

    def __init__(self, directory: Path, setup: str, stack: ExitStack) -> None:
        kind = setup.removeprefix("sharded ")
        self.directory = directory
        self.setup = setup
        self.has_broker = kind in KINDS
        self.config: dict[str, object] = {}
        self._is_sharded = kind != setup
        self._stack = stack
        self._seeds: list[str] | None = [] if kind == "seeds" else None
        self._options, _ = stack.enter_context(network(kind))

    def start(self, name: str, program: str = PROGRAM) -> Worker:
        options = self._options
        if self._seeds is not None:
            self._seeds.append(f"tcp://127.0.0.1:{free_port()}")
            options = {"bind": self._seeds[-1], "seeds": self._seeds}
        process = Worker(ROOT, 0, name, [], program)
        self._stack.callback(process.kill)
        assert process.answer() == str(ROOT / "crdtpubsub" / "__init__.py")
        log_path = self.directory / f"{name}.log"
        process.ask("start", str(log_path), self._is_sharded, options, self.config)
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
        logs = sorted(self.directory.glob("*.log"))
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


def wait_for_waiting_jobs(count: int, *owners: Worker) -> None:
    def waiting() -> int:
        return sum(owner.ask("counters")["jobs_waiting"] for owner in owners)

    wait_until(lambda: waiting() == count, lambda: f"{waiting()} jobs wait", timeout=WAIT_S)


def short_jobs(begun: list[Any]) -> list[int]:
    return [job for job in begun if job != LONG]
