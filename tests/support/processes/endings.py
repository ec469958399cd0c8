"""Ends workers while a publisher sends them numbers, and accounts for every number.

Each node has a process of its own, and the default settings. The worker `stayer` runs to the end.
"""

import re
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from tests.support.nodes import wait_until
from tests.support.processes.cluster import ROOT
from tests.support.processes.remote import network
from tests.support.processes.workers import Worker

PROGRAM: Final = Path(__file__).with_name("ending_program.py").read_text("utf-8")
ROUNDS_MAX: Final = 20
LEAVE_UNREAD: Final = ("block", "collected", "raise", "kill")
JOB_KINDS: Final = ("job", "keyed", "confirmed")
TAKEOVER_S: Final = 90
"""Over a broker, the jobs of a killed node move after `resume_s`."""

RETURNED: Final = r"(\d+) message\(s\) for .* are lost: their receiver had closed or left"
UNREAD: Final = r"(\d+) direct message\(s\) for .* were still unread"


@dataclass
class Account:
    rounds: int = 0
    accepted: list[int] = field(default_factory=list)
    read: Counter[int] = field(default_factory=Counter)
    redelivered: Counter[int] = field(default_factory=Counter)
    interrupted: set[int] = field(default_factory=set)
    """The jobs that a worker has read, and has certainly not finished."""
    lost: Counter[str] = field(default_factory=Counter)
    """The counts of the publisher's `Lost` events, by their reason."""
    counters: Counter[str] = field(default_factory=Counter)
    """The sums over all nodes."""
    flush_errors: list[str] = field(default_factory=list)
    publisher_log: list[str] = field(default_factory=list)
    worker_log: list[str] = field(default_factory=list)

    @property
    def missing(self) -> int:
        return len({*self.accepted} - self.read.keys())

    @property
    def repeated(self) -> set[int]:
        return {number for number, runs in self.read.items() if runs > 1}

    def add_reads(self, numbers: list[int], redelivered: list[int]) -> None:
        self.read.update(numbers)
        self.redelivered.update(redelivered)


def count_in(log: list[str], warning: str) -> int:
    """Add up the numbers in these lines, each of which must be that warning."""
    matches = [re.search(warning, line) for line in log]
    assert all(matches), log
    return sum(int(match[1]) for match in matches)


def _wait_for_jobs(stayer: Worker, account: Account) -> None:
    """Wait until this worker has read all jobs that the others have not finished."""
    due = ({*account.accepted} - account.read.keys()) | account.interrupted

    def missing() -> set[int]:
        numbers, _ = stayer.ask("numbers_read")
        return due - {*numbers}

    wait_until(
        lambda: not missing(), lambda: f"{len(missing())} jobs", timeout=TAKEOVER_S, poll_s=0.05
    )


@dataclass
class Crew:
    directory: Path
    network_kind: str
    is_sharded: bool = False
    leaver_prefetch: int | None = None
    stayer_prefetch: int | None = None

    def run(
        self, kind: str, ending: str, until: Callable[[Account], object] = lambda _: True
    ) -> Account:
        """End one worker after the other, until `until` says that the race has happened.

        Args:
            kind: One of `JOB_KINDS`, or `member` or `address` for direct messages.
            ending: With `close`, `leave`, `scope`, `node`, `drain`, `removed` and `exit`, the
                worker reads its queue to the end. With `block`, `raise` and `collected`, it leaves
                its `with` block in a job. With `kill`, it is killed in a job.
            until: Gets the account after each worker.
        """
        account = Account()
        with network(self.network_kind) as (first, others), ExitStack() as stack:
            publisher = self._start(stack, "publisher", first)
            stayer = self._start(stack, "stayer", others)
            # A worker with a prefetch gets only the jobs that one without it leaves unread.
            stayer_lags = self.stayer_prefetch is None and self.leaver_prefetch is not None
            stayer.ask("subscribe", not stayer_lags, self.stayer_prefetch)
            for number in range(ROUNDS_MAX):
                account.rounds += 1
                leaver = self._start(stack, f"leaver{number}", others)
                leaver.ask("subscribe", ending not in LEAVE_UNREAD, self.leaver_prefetch)
                publisher.ask("start_sending", kind, leaver.name)
                self._end(leaver, ending, publisher, account)
                account.accepted, error = publisher.ask("stop_sending")
                account.flush_errors += [error] if error else []
                if ending not in ("exit", "kill"):
                    self._exit(leaver, ending, account)
                account.worker_log += self._log_of(leaver)
                counters = Counter(publisher.ask("counters"))
                if until(replace(account, counters=counters)):
                    break
            else:
                raise AssertionError(f"no message was on its way in {ROUNDS_MAX} rounds")
            if stayer_lags:
                stayer.ask("start_reading")
            if kind in JOB_KINDS:
                _wait_for_jobs(stayer, account)
            account.counters += Counter(publisher.ask("counters")) + Counter(stayer.ask("counters"))
            for reason, count in publisher.ask("close"):
                account.lost[reason] += count
            account.add_reads(*stayer.ask("finish_reading"))
            stayer.close()
            publisher.close()
        return self._checked(account, publisher, stayer)

    def _checked(self, account: Account, publisher: Worker, stayer: Worker) -> Account:
        account.publisher_log = self._log_of(publisher)
        account.worker_log += self._log_of(stayer)
        assert {*(account.read - account.redelivered).values()} <= {1}
        assert account.read.keys() <= {*account.accepted}
        assert account.counters["frames_malformed"] == 0
        return account

    def _end(self, leaver: Worker, ending: str, publisher: Worker, account: Account) -> None:
        if ending == "exit":
            account.add_reads(*leaver.ask("close_and_exit"))
            leaver.close()
        elif ending == "removed":
            leaver.ask("wait_for_messages")
            publisher.ask("remove", leaver.name)
        elif ending == "kill":
            leaver.ask("stop_in_a_job")
            numbers, redelivered = leaver.ask("numbers_read")
            leaver.kill()
            account.add_reads(numbers, redelivered)
            account.interrupted.add(numbers[-1])
        else:
            leaver.ask("end", "block" if ending == "collected" else ending)

    def _exit(self, leaver: Worker, ending: str, account: Account) -> None:
        if ending == "collected":
            leaver.ask("forget_subscription")
        command = "numbers_read" if ending in LEAVE_UNREAD else "finish_reading"
        numbers, redelivered = leaver.ask(command)
        account.add_reads(numbers, redelivered)
        if ending == "raise":
            account.interrupted.add(numbers[-1])
        account.counters.update(leaver.ask("counters"))
        leaver.close()

    def _start(self, stack: ExitStack, name: str, options: dict[str, Any]) -> Worker:
        process = Worker(ROOT, 0, name, [], PROGRAM)
        stack.callback(process.kill)
        assert process.answer() == str(ROOT / "crdtpubsub" / "__init__.py")
        process.ask("start", str(self.directory / name), self.is_sharded, options)
        return process

    def _log_of(self, process: Worker) -> list[str]:
        return (self.directory / process.name).read_text("utf-8").splitlines()
