"""The records of a run, joined into the processes, calls and subscriptions that the rules read."""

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
from tests.histories.settings import (
    FEEDS,
    HOSTS,
    IN_FLIGHT_S,
    POOLS,
    REMOVALS,
    RESUME_S,
    RPC,
    scope_name,
)

MESSAGE_OPERATIONS: Final = ("broadcast", "job", "send", "request")


@dataclass(eq=False)
class Process:
    """A process whose node has started. The time of something that never happened is `inf`."""

    name: str
    started: records.Started
    killed_at: float
    is_throttled: bool
    by_type: dict[type, list] = field(repr=False)
    calls: dict[int, Call] = field(default_factory=dict, repr=False)
    subscriptions: dict[int, Subscription] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        self.host, self.node_id = self.started.host, self.started.node_id
        self.is_service = self.host in HOSTS
        self.was_killed = self.killed_at < inf
        self.closing_at = min((closing.at for closing in self.all(records.Closing)), default=inf)
        self.gone_at = min(self.killed_at, self.closing_at)
        self.was_terminated = any(closing.by_signal for closing in self.all(records.Closing))
        self.aborted_at = self.gone_at if self.was_terminated else self.killed_at
        """When a signal stopped its program. `SIGTERM` excuses nothing else, unlike a kill."""
        self.was_aborted = self.aborted_at < inf
        self.last_record_at = max(each[-1].at for each in self.by_type.values())
        self.ended_at = self.killed_at if self.was_killed else self.last_record_at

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

    def has_discovered(self, peer: Process, at: float) -> bool:
        return any(up.at < at for up in self.events("PeerUp", about=peer))

    def warnings(self, key: str, since: float, until: float = inf) -> list[records.Logged]:
        logs = self.all(records.Logged)
        return [log for log in logs if key in log.text and since <= log.at <= until]


@dataclass(eq=False)
class Call:
    """A call and its result. If it never returned, `ended_at` is `inf`."""

    process: Process
    called: records.Called
    returned: records.Returned
    receiver: Process | None
    """The target of a direct message or request."""
    outcomes: dict[Process, str]
    held: list[Process]
    deliveries: list[Delivery] = field(default_factory=list, repr=False)
    is_on_disk: bool = False
    """Whether the job was still saved when all processes had ended."""

    def __post_init__(self) -> None:
        self.at, self.ended_at = self.called.at, self.returned.at
        self.operation, self.target = self.called.operation, self.called.target
        self.wait_s, self.error = self.called.wait_s, self.returned.error
        self.succeeded = self.ended_at < inf and not self.error

    def __str__(self) -> str:
        outcomes = {process.name: outcome for process, outcome in self.outcomes.items()}
        result = f"{outcomes} held={[process.name for process in self.held]}"
        if self.returned.count is not None:
            result = f"returned {self.returned.count}"
        if self.error:
            result = f"{self.error}: {self.returned.text}"
        return (
            f"{self.process}#{self.called.number} {self.operation} {self.receiver or self.target} "
            f"wait={self.wait_s} took {self.ended_at - self.at:.2f} s {result}"
        )

    @property
    def is_paced(self) -> bool:
        """Whether it may wait for a reader's credit. It is then sent just before it returns."""
        return self.operation == "broadcast" and self.target in FEEDS

    @property
    def receivers(self) -> list[Process]:
        return [delivery.subscription.process for delivery in self.deliveries]

    @property
    def addressees(self) -> list[Process]:
        """The nodes that the receipt names."""
        return [*self.outcomes, *self.held]

    @property
    def chosen_workers(self) -> list[Process]:
        """The addressees of a job that are members of its queue group.

        A job is also sent to the nodes whose members are not known yet. A client that joins there
        later "misses what was published before it subscribed".
        """
        return [
            node
            for node in dict.fromkeys(self.addressees)  # a held node is also among the owners
            if any(
                joined.channel == self.target and joined.at < self.ended_at
                for joined in node.all(records.JoinedGroup)
            )
        ]

    @property
    def has_moved(self) -> bool:
        """Whether a worker that the receipt does not name has received the job."""
        if self.target in POOLS:  # the receipt of a waiting job names any worker
            return False
        chosen = self.chosen_workers
        return bool(chosen) and any(worker not in chosen for worker in self.receivers)


@dataclass(eq=False)
class Subscription:
    process: Process
    opened: records.Subscribed
    left_at: float
    """When it began to close, or its process did."""
    groups: dict[str, float] = field(default_factory=dict)
    """When it joined the queue group of each channel."""
    gaps_at: list[float] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list, repr=False)
    invites: dict[str, Call] = field(default_factory=dict, repr=False)
    """Of a guest: the call that added it to each channel, or tried to."""

    def __str__(self) -> str:
        return f"{self.process}/{self.opened.subscription}"

    @property
    def paces(self) -> bool:
        return any(channel in FEEDS for channel in self.opened.channels)

    @property
    def takes_time(self) -> bool:
        """Whether it may read a message long after the other subscriptions of its node."""
        return self.opened.is_slow or self.paces

    @cached_property
    def stalls(self) -> list[tuple[float, float]]:
        """The periods of `resume_s` or more between two reads."""
        reads_at = [self.opened.since, *[delivery.at for delivery in self.deliveries]]
        return [
            (since, until)
            for since, until in pairwise(reads_at)
            if until - since > RESUME_S - IN_FLIGHT_S
        ]

    def is_addressed_by(self, call: Call) -> bool:
        is_inbox = RPC in self.opened.channels
        is_member = call.target in self.opened.channels or call.target in self.invites
        return is_member or (is_inbox and call.receiver is self.process)


@dataclass(eq=False)
class Delivery:
    received: records.Received
    call: Call
    subscription: Subscription
    finished_at: float
    """It is `inf` for the run of a job that was interrupted."""

    @property
    def at(self) -> float:
        return self.received.at

    @property
    def is_from_publisher(self) -> bool:
        """False for a job that another node may have adopted, or taken up from the disk."""
        if self.call.operation != "job":
            return True
        return self.subscription.process in self.call.outcomes and not self.received.redelivered


@dataclass(eq=False)
class Membership:
    """A guest in a meeting. Only one process publishes there, and it removes members once."""

    guest: Subscription
    channel: str
    messages: list[Call]
    removal: Call | None
    """The call that removes this guest, if any."""

    def __post_init__(self) -> None:
        self.owner, self.invite = self.guest.process, self.guest.invites.get(self.channel)
        self.exits = [
            each
            for each in self.owner.all(records.Exited)
            if (each.subscription, each.channel) == (self.guest.opened.subscription, self.channel)
        ]
        self.removed_at = min((x.at for x in self.exits if x.reason == "removed"), default=inf)
        self.deliveries = [x for x in self.guest.deliveries if x.call.target == self.channel]

    def __str__(self) -> str:
        return f"{self.guest} in {self.channel}"

    def is_certain_for(self, process: Process) -> bool:
        """Whether the process has added the member itself, or has started after its join."""
        return (
            self.invite.succeeded if self.invite else self.guest.opened.at < process.started.since
        )


class History:
    def __init__(self, all_records: Records) -> None:
        self.records = all_records
        driver = _by_type(all_records[DRIVER])
        (self.run,) = driver[records.RunBegan]
        if records.RunEnded not in driver:
            raise ValueError("the run has not ended, so its history cannot be judged")
        self.ended_at: float = driver[records.RunEnded][0].at
        self.faults: list[records.Fault] = driver.get(records.Fault, [])
        self.processes: dict[str, Process] = {}
        killed_at = {fault.process: fault.since for fault in self.faults if fault.name == "kill"}
        throttled = {each.process for each in driver.get(records.Throttled, [])}
        for name, own_records in all_records.items():
            by_type = _by_type(own_records)
            for started in by_type.get(records.Started, []):
                self.processes[name] = Process(
                    name, started, killed_at.get(name, inf), name in throttled, by_type
                )
        self._by_id = {process.node_id: process for process in self.processes.values()}
        self.invented: list[tuple[Process, records.Received]] = []
        """Received messages that no process has sent."""
        for process in self.processes.values():
            self._add_calls(process)
        for process in self.processes.values():
            self._add_subscriptions(process)
        for _, job in self.all(records.Recovered):
            self.processes[job.origin].calls[job.number].is_on_disk = True
        for invite in self.calls("invite"):
            for guest in self._guests():
                is_in_scope = scope_name(guest.opened.channels[0]) == scope_name(invite.target)
                if is_in_scope and guest.process.node_id in invite.called.node_ids:
                    guest.invites[invite.target] = invite

    @cached_property
    def memberships(self) -> list[Membership]:
        messages, removals = (
            defaultdict(list),
            {call.target: call for call in self.calls(*REMOVALS)},
        )
        for call in self.calls("broadcast"):
            messages[call.target].append(call)
        found = []
        for guest in self._guests():
            for channel in (*guest.opened.channels, *guest.invites):
                removal = removals.get(channel)
                node_ids = removal.called.node_ids if removal else []
                is_spared = node_ids and guest.process.node_id not in node_ids
                removal = None if is_spared else removal
                found.append(Membership(guest, channel, messages[channel], removal))
        return found

    @property
    def survivors(self) -> list[Process]:
        """The services that ran at the end."""
        return [each for each in self.processes.values() if each.gone_at > self.ended_at]

    def all[R: Record](self, kind: type[R]) -> Iterator[tuple[str, R]]:
        """Yield the records of a type with the name of their process, also of the driver."""
        for name, own_records in self.records.items():
            yield from ((name, record) for record in own_records if isinstance(record, kind))

    def calls(self, *operations: str) -> Iterator[Call]:
        for process in self.processes.values():
            for call in process.calls.values():
                if not operations or call.operation in operations:
                    yield call

    def subscriptions(self) -> Iterator[Subscription]:
        for process in self.processes.values():
            yield from process.subscriptions.values()

    def _guests(self) -> list[Subscription]:
        return [each for each in self.subscriptions() if each.opened.is_guest]

    def _add_calls(self, process: Process) -> None:
        results, by_id = {each.number: each for each in process.all(records.Returned)}, self._by_id
        for called in process.all(records.Called):
            returned = results.get(called.number) or records.Returned(called.number, at=inf)
            outcomes = {by_id[node]: outcome for node, outcome in returned.owners.items()}
            held = [by_id[node] for node in returned.held if node in by_id]
            call = Call(process, called, returned, by_id.get(called.target), outcomes, held)
            process.calls[called.number] = call

    def _add_subscriptions(self, process: Process) -> None:
        own = process.subscriptions
        for opened in process.all(records.Subscribed):
            own[opened.subscription] = Subscription(process, opened, process.gone_at)
        for leaving in process.all(records.Unsubscribing):
            own[leaving.subscription].left_at = leaving.at
        for joined in process.all(records.JoinedGroup):
            own[joined.subscription].groups[joined.channel] = joined.at
        for gap in process.all(records.GapSignalled):
            own[gap.subscription].gaps_at.append(gap.at)
        for received in process.all(records.Received):
            origin = self.processes.get(received.origin)
            if origin is None or received.number not in origin.calls:
                self.invented.append((process, received))
                continue
            call, subscription = origin.calls[received.number], own[received.subscription]
            finished_at = inf if received.takes_time else received.at
            delivery = Delivery(received, call, subscription, finished_at)
            call.deliveries.append(delivery)
            subscription.deliveries.append(delivery)
        for finished in process.all(records.Finished):
            runs = own[finished.subscription].deliveries
            if count := bisect_right(runs, finished.at, key=lambda run: run.at):
                runs[count - 1].finished_at = finished.at


def _by_type(own_records: list[Record]) -> dict[type, list]:
    grouped = defaultdict(list)
    for record in own_records:
        grouped[type(record)].append(record)
    return dict(grouped)
