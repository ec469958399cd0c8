"""Rules about how the processes ran and exited."""

import logging
from typing import Final

from tests.histories import records
from tests.histories.history import History
from tests.histories.rules import Violations


def crash(history: History) -> Violations:
    """Enforces that an `ERROR` is "a library bug", and that each process exits. An undocumented
    exception in the workload is recorded as an error too.
    """
    for _, crashed in history.all(records.Crashed):
        yield crashed.at, f"{crashed.process}: {crashed.text[-3000:]}"
    for name, log in history.all(records.Logged):
        if log.level > logging.WARNING:
            yield log.at, f"{name}: {log.text[-3000:]}"


def unused_pipes(history: History) -> Violations:
    """Enforces that "nodes on Linux without `bind`, seeds, a broker or a secret use pipes"."""
    closings = [closing for _, closing in history.all(records.Closing)]
    if history.run.transport == "local" and not any(each.pipe_writes for each in closings):
        yield history.rounds[-1].until, "no process has written to a pipe"


RULES: Final = (crash, unused_pipes)
