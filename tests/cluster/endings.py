"""Ends workers while a publisher sends them numbers, and accounts for every number.

Each node has a process of its own, and the default settings. The worker `stayer` runs throughout.
"""

from __future__ import annotations

import re
import signal
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from tests.cluster.cluster import ROOT, suspend
from tests.cluster.remote import network
from tests.cluster.workers import Worker
from tests.support.nodes import wait_until

PROGRAM: Final = Path(__file__).with_name("ending_program.py").read_text("utf-8")
ROUNDS_MAX: Final = 20
LEAVE_UNREAD: Final = ("block", "collected")

RETURNED: Final = r"(\d+) message\(s\) for .* are lost: their receiver had closed or left"
UNREAD: Final = r"(\d+) job\(s\) or direct message\(s\) for .* were still unread"


@dataclass
class Account:
    accepted: list[int] = field(default_factory=list)
    read: Counter[int] = field(default_factory=Counter)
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


def count_in(log: list[str], warning: str) -> int:
    """Add up the numbers in these lines, each of which must be that warning."""
    matches = [re.search(warning, line) for line in log]
    assert all(matches), log
    return sum(int(match[1]) for match in matches)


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
        """End one worker after the other, until `until` says that the race has happened."""
        account = Account()
        with network(self.network_kind) as (first, others), ExitStack() as stack:
            publisher = self._start(stack, "publisher", first)
            stayer = self._start(stack, "stayer", others)
            stayer.ask("subscribe", True, self.stayer_prefetch)
            for number in range(ROUNDS_MAX):
                leaver = self._start(stack, f"leaver{number}", others)
                leaver.ask("subscribe", ending not in LEAVE_UNREAD, self.leaver_prefetch)
                publisher.ask("start_sending", kind, leaver.name)
                self._end(leaver, ending, publisher, stayer, account)
                account.accepted, error = publisher.ask("stop_sending")
                account.flush_errors += [error] if error else []
                if ending != "exit":
                    self._exit(leaver, ending, account)
                account.worker_log += self._log_of(leaver)
                counters = Counter(publisher.ask("counters"))
                if until(replace(account, counters=counters)):
                    break
            else:
                raise AssertionError(f"no message was on its way in {ROUNDS_MAX} rounds")
            account.counters += counters + Counter(stayer.ask("counters"))
            for reason, count in publisher.ask("close"):
                account.lost[reason] += count
            account.read.update(stayer.ask("finish_reading"))
            stayer.close()
            publisher.close()
        account.publisher_log = self._log_of(publisher)
        account.worker_log += self._log_of(stayer)
        assert {*account.read.values()} == {1}
        assert account.read.keys() <= {*account.accepted}
        assert account.counters["frames_malformed"] == 0
        return account

    def _end(
        self, leaver: Worker, ending: str, publisher: Worker, stayer: Worker, account: Account
    ) -> None:
        if ending == "exit":
            account.read.update(leaver.ask("close_and_exit"))
            leaver.close()
        elif ending == "removed":
            leaver.ask("wait_for_messages")
            publisher.ask("remove", leaver.name)
        elif ending == "slow node":  # it closes until it has logged that it drops messages
            leaver.ask("wait_for_messages")
            suspend(stayer.ask("pid"))
            leaver.send_command("close_after_a_note")
            wait_until(lambda: self._log_of(leaver))
            stayer.signal(signal.SIGCONT)
            leaver.answer()
        else:
            leaver.ask("end", "block" if ending in LEAVE_UNREAD else ending)

    def _exit(self, leaver: Worker, ending: str, account: Account) -> None:
        if ending == "collected":
            leaver.ask("forget_subscription")
        account.read.update(
            leaver.ask("numbers_read" if ending in LEAVE_UNREAD else "finish_reading")
        )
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
