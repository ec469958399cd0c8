"""The records of a run, joined into the rounds, processes, calls and subscriptions of the rules.

The time of something that never happened is `inf`.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from math import inf
from typing import Final

from tests.histories import records
from tests.histories.records import DRIVER, Record, Records
from tests.histories.settings import HOSTS, RPC

_NO_LOSS_OF_MESSAGES: Final = ("stream", "still unread", "unfinished job")
"""Words of the warnings at an exit that say nothing about the messages that the node has sent."""


@dataclass(eq=False)
class Round:
    """A period of work and faults. No fault excuses a loss in another round."""

    since: float
    until: float
    faults: list[records.Fault]

    def __contains__(self, at: float) -> bool:
        return self.since < at <= self.until

    def has_fault(self, *names: str) -> bool:
        return any(fault.name in names for fault in self.faults)


@dataclass(eq=False)
class Process:
    """A process whose node has started."""

    name: str
    started: records.Started
    killed_at: float
    by_type: dict[type, list] = field(repr=False)
    calls: dict[int, Call] = field(default_factory=dict, repr=False)
    subscriptions: dict[int, Subscription] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        self.host, self.node_id = self.started.host, self.started.node_id
        closings = self.all(records.Closing)
        self.closing_at = min((closing.at for closing in closings), default=inf)
        self.gone_at = min(self.killed_at, self.closing_at)
        self.was_aborted = self.killed_at < inf or any(closing.by_signal for closing in closings)
        """Whether a signal stopped its program, which may have left messages unread."""

    def __str__(self) -> str:
        return self.name

    def all[R: Record](self, kind: type[R]) -> list[R]:
        return self.by_type.get(kind, [])

    def events(self, *names: str, about: Process | None = None) -> list[records.Event]:
        return [
            event
            for event in self.all(records.Event)
            if event.name in names and (about is None or event.node_id == about.node_id)
        ]

    def has_logged(self, kind: str) -> bool:
        return any(log.name == kind for log in self.all(records.Logged))

    @cached_property
    def warned_at_exit(self) -> bool:
        """Whether it ended with unacknowledged messages: `close` warns, and `drain` raises."""
        if any(call.operation == "drain" and call.error for call in self.calls.values()):
            return True
        return any(
            log.at > self.closing_at and not any(x in log.text for x in _NO_LOSS_OF_MESSAGES)
            for log in self.all(records.Logged)
        )


@dataclass(eq=False)
class Call:
    process: Process
    called: records.Called
    returned: records.Returned
    round: Round
    receiver: Process | None
    """The target of a direct message or request."""
    outcomes: dict[Process, str]
    held: list[Process]
    deliveries: list[Delivery] = field(default_factory=list, repr=False)

    def __post_init__(self) -> None:
        self.at, self.ended_at = self.called.at, self.returned.at
        self.operation, self.target = self.called.operation, self.called.target
        self.wait_s, self.error = self.called.wait_s, self.returned.error
        self.succeeded = self.ended_at < inf and not self.error

    def __str__(self) -> str:
        outcomes = {process.name: outcome for process, outcome in self.outcomes.items()}
        result = f"{outcomes} held={[process.name for process in self.held]}"
        if self.error:
            result = f"{self.error}: {self.returned.text}"
        name = f"{self.process}#{self.called.number}"
        return f"{name} {self.operation} {self.receiver or self.target} wait={self.wait_s} {result}"

    @property
    def receivers(self) -> list[Process]:
        return [delivery.subscription.process for delivery in self.deliveries]

    @property
    def addressees(self) -> list[Process]:
        """The nodes that the receipt names."""
        return [*self.outcomes, *self.held]

    @property
    def chosen_workers(self) -> list[Process]:
        """The addressees of a job, without the nodes whose members were only unknown."""
        return [
            node
            for node in self.addressees
            if any(
                joined.channel == self.target and joined.at < self.ended_at
                for joined in node.all(records.JoinedGroup)
            )
        ]

    @property
    def keeps_order(self) -> bool:
        """False for a job or a request to a channel, which may wait for a worker, or move."""
        return self.operation == "broadcast" or self.receiver is not None

    def precedes(self, other: Call) -> bool:
        """Concurrent calls have no order: one may wait, as for a member list or a slow reader."""
        return self.process is other.process and self.ended_at < other.at

    def is_refused_by(self, node: Process) -> bool:
        return self.outcomes.get(node, "").startswith("refused")


@dataclass(eq=False)
class Subscription:
    process: Process
    opened: records.Subscribed
    left_at: float
    """When it began to close, or its process did."""
    groups: dict[str, float] = field(default_factory=dict)
    """When its `join` of each channel's queue group returned."""
    gaps_at: list[float] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list, repr=False)

    def __str__(self) -> str:
        return f"{self.process}/{self.opened.subscription}"

    def is_addressed_by(self, call: Call) -> bool:
        channels = self.opened.channels
        return call.target in channels or (RPC in channels and call.receiver is self.process)


@dataclass(eq=False)
class Delivery:
    received: records.Received
    call: Call
    subscription: Subscription
    is_finished: bool
    """False for the run of a job that failed or was interrupted."""

    @property
    def at(self) -> float:
        return self.received.at


class History:
    def __init__(self, all_records: Records) -> None:
        self.records = all_records
        driver = _by_type(all_records[DRIVER])
        (self.run,) = driver[records.RunBegan]
        self.faults: list[records.Fault] = driver.get(records.Fault, [])
        ends_at = [ended.at for ended in driver.get(records.RoundEnded, [])]
        *self.rounds, self._shutdown = [
            Round(since, until, [fault for fault in self.faults if since < fault.at <= until])
            for since, until in pairwise([-inf, *ends_at, inf])
        ]
        if not self.rounds:
            raise ValueError("no round has ended, so the history cannot be judged")
        self.processes: dict[str, Process] = {}
        killed_at = {fault.process: fault.since for fault in self.faults if fault.name == "kill"}
        for name, own_records in all_records.items():
            by_type = _by_type(own_records)
            for started in by_type.get(records.Started, []):
                self.processes[name] = Process(name, started, killed_at.get(name, inf), by_type)
        self.by_id = {process.node_id: process for process in self.processes.values()}
        self.invented: list[tuple[Process, records.Received]] = []
        """Received messages that no process has sent."""
        for process in self.processes.values():
            self._add_calls(process)
        for process in self.processes.values():
            self._add_subscriptions(process)

    def round_at(self, at: float) -> Round:
        return next((each for each in self.rounds if at in each), self._shutdown)

    def survivors(self, this_round: Round) -> list[Process]:
        """Return the services that ran at the end of a round."""
        return [
            process
            for process in self.processes.values()
            if process.host in HOSTS and process.started.at < this_round.until < process.gone_at
        ]

    def all[R: Record](self, kind: type[R]) -> Iterator[tuple[str, R]]:
        """Yield the records of a type with the name of their process, also of the driver."""
        for name, own_records in self.records.items():
            yield from ((name, record) for record in own_records if isinstance(record, kind))

    def calls(self, *operations: str) -> Iterator[Call]:
        for process in self.processes.values():
            yield from (call for call in process.calls.values() if call.operation in operations)

    def subscriptions(self) -> Iterator[Subscription]:
        for process in self.processes.values():
            yield from process.subscriptions.values()

    def _add_calls(self, process: Process) -> None:
        results = {each.number: each for each in process.all(records.Returned)}
        by_id = self.by_id
        for called in process.all(records.Called):
            returned = results.get(called.number) or records.Returned(called.number, at=inf)
            process.calls[called.number] = Call(
                process,
                called,
                returned,
                self.round_at(called.at),
                receiver=by_id.get(called.target),
                outcomes={by_id[node]: x for node, x in returned.owners.items() if node in by_id},
                held=[by_id[node] for node in returned.held if node in by_id],
            )

    def _add_subscriptions(self, process: Process) -> None:
        own = process.subscriptions
        for opened in process.all(records.Subscribed):
            own[opened.subscription] = Subscription(process, opened, process.gone_at)
        for leaving in process.all(records.Unsubscribing):
            own[leaving.subscription].left_at = min(leaving.at, process.gone_at)
        for joining in process.all(records.JoiningGroup):
            own[joining.subscription].groups[joining.channel] = inf
        for joined in process.all(records.JoinedGroup):
            own[joined.subscription].groups[joined.channel] = joined.at
        for gap in process.all(records.GapSignalled):
            if gap.subscription in own:  # or else the process ended before `subscribe` returned
                own[gap.subscription].gaps_at.append(gap.at)
        for received in process.all(records.Received):
            origin = self.processes.get(received.origin)
            if origin is None or received.number not in origin.calls:
                self.invented.append((process, received))
                continue
            call, subscription = origin.calls[received.number], own[received.subscription]
            delivery = Delivery(received, call, subscription, is_finished=not received.takes_time)
            call.deliveries.append(delivery)
            subscription.deliveries.append(delivery)
        for finished in process.all(records.Finished):
            runs = own[finished.subscription].deliveries
            if count := bisect_right(runs, finished.at, key=lambda run: run.at):
                runs[count - 1].is_finished = True


def _by_type(own_records: list[Record]) -> dict[type, list]:
    grouped = defaultdict(list)
    for record in own_records:
        grouped[type(record)].append(record)
    return dict(grouped)
