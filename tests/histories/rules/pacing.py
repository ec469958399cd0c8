"""Rules about the readers that slow their publishers. `losses.py` accounts for their messages."""

import re
from typing import Final

from tests.histories import records
from tests.histories.history import History, Process
from tests.histories.outages import Outages
from tests.histories.rules import Violations
from tests.histories.settings import FEEDS, IN_FLIGHT_S

WARN_AFTER_S: Final = 15.0
BREAK_S: Final = 5.0
"""A reader that slows a publisher has given it no longer break than this."""


def unpaced_publishers(history: History, outages: Outages) -> Violations:
    """Enforces "A slow reader slows its publishers". Each run has bursts that exceed its queues."""
    closings = [closing for _, closing in history.all(records.Closing)]
    has_bursts = any(call.target in FEEDS for call in history.calls("broadcast"))
    if has_bursts and not any(closing.waited_for_reader for closing in closings):
        yield history.ended_at, "no publisher has waited for a reader"


def false_slow_reader(history: History, outages: Outages) -> Violations:
    """Enforces "A reader that slows a publisher for 15 s is named in a warning"."""
    for process in history.processes.values():
        for log in process.all(records.Logged):
            if log.name == "slow_reader":
                words = re.findall(r"[\w-]+", log.text)
                if not any(
                    _has_published(process, reader.opened.channels[0], log.at)
                    for reader in history.subscriptions()
                    if reader.paces and reader.process.name in words
                ):
                    yield log.at, f"{process}: {log.text}"


def _has_published(process: Process, channel: str, until: float) -> bool:
    """Whether the process has kept publishing for long enough. A pause may delay its warning."""
    calls = [x for x in process.calls.values() if x.operation == "broadcast" and x.at < until]
    since = ended_at = None
    for call in [each for each in calls if each.target == channel]:
        if ended_at is None or call.at > ended_at + BREAK_S + IN_FLIGHT_S:
            since = call.at
        ended_at = min(call.ended_at, until)
        if ended_at - since > WARN_AFTER_S - IN_FLIGHT_S:
            return True
    return False


RULES: Final = (unpaced_publishers, false_slow_reader)
