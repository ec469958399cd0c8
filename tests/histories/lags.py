"""Finds the backlogs that a lack of CPU time has caused, by the lag of the messages.

A slow connection between two ordinary processes is no backlog: it may be a bug.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from statistics import median
from typing import Final

from tests.histories.history import Delivery, History, Process
from tests.histories.records import Fault
from tests.histories.settings import POOLS, STARVED_LAG_S

BACKLOG_MIN_S: Final = 1.0
"""The rules allow this much lag in any run."""
WINDOW_S: Final = 3.0
PAIRS_MIN: Final = 6
"""With fewer pairs of sender and receiver, one slow process could decide the median."""


@dataclass
class Lag:
    """One message between two nodes was on its way from `since` to `at`."""

    sender: Process
    receiver: Process
    since: float
    at: float
    has_token: bool
    """Such a message, and all later ones, may wait for the members of a third node."""

    @property
    def seconds(self) -> float:
        return self.at - self.since

    def overlaps(self, periods: Iterable[Fault | Starvation]) -> bool:
        return any(each.since < self.at and self.since < each.at for each in periods)

    def as_backlog_of(self, process: Process) -> Fault:
        return Fault("backlog", self.since, process.name, at=self.at)


@dataclass
class Starvation:
    """From `since` to `at`, most pairs of nodes had a median lag of `lag_s` or more."""

    since: float
    at: float
    lag_s: float


def measure_lags(history: History) -> Iterator[Lag]:
    for subscription in history.subscriptions():
        for delivery in filter(_shows_lag, subscription.deliveries):
            call = delivery.call
            has_token = bool(call.called.token)
            since = min(call.ended_at, delivery.at) if has_token else call.at
            yield Lag(call.process, subscription.process, since, delivery.at, has_token)


def _shows_lag(delivery: Delivery) -> bool:
    """Leave out the readers that take their time, and the jobs, which may wait or move."""
    call, reader = delivery.call, delivery.subscription
    if reader.takes_time or call.target in POOLS.values() or call.process is reader.process:
        return False
    return call.operation == "broadcast" or call.receiver is not None


def find_starvation(lags: list[Lag], round_trip_s: float) -> list[Starvation]:
    """Return the windows in which the whole machine lagged. No fault may affect these `lags`."""
    windows = defaultdict(lambda: defaultdict(list))
    for lag in lags:
        if not lag.has_token:
            windows[lag.since // WINDOW_S][lag.sender, lag.receiver].append(lag.seconds)
    found = []
    for index, pairs in sorted(windows.items()):
        lag_s = median(map(median, pairs.values()))
        if len(pairs) >= PAIRS_MIN and lag_s > STARVED_LAG_S + round_trip_s:
            found.append(Starvation(index * WINDOW_S, (index + 1) * WINDOW_S, lag_s))
    return found


def find_backlogs(lags: list[Lag], starvations: list[Starvation]) -> list[Fault]:
    """Return a period for each late message of a throttled process, or on a starved machine.

    rare-failures.md: a token holds a message back for a peer "that has not confirmed". If another
    process has a backlog meanwhile, that gives the publisher one too.
    """
    late = [lag for lag in lags if lag.seconds > BACKLOG_MIN_S]
    backlogs = [
        lag.as_backlog_of(process)
        for lag in late
        for process in (lag.sender, lag.receiver)
        if process.is_throttled or lag.overlaps(starvations)
    ]
    behind_tokens = [lag for lag in late if lag.has_token and lag.overlaps(backlogs)]
    return backlogs + [lag.as_backlog_of(lag.sender) for lag in behind_tokens]
