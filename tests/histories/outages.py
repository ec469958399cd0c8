"""Which faults affected which nodes, and when the guarantees therefore allow a loss."""

from collections.abc import Iterable
from dataclasses import replace
from functools import cached_property
from math import inf
from typing import Final

from tests.histories import records
from tests.histories.arrivals import Arrivals
from tests.histories.history import History, Process
from tests.histories.lags import Lag, find_backlogs, find_starvation, measure_lags
from tests.histories.records import DRIVER, Fault
from tests.histories.settings import (
    CONNECTION_ROUND_TRIPS,
    IN_FLIGHT_S,
    OUTAGES_APART_S,
    OUTBOX_BYTES,
    PROPAGATION_S,
    RECONNECT_S,
    RECOVERY_S,
    RESUME_S,
    SETTLE_S,
    SHORT_OUTAGE_S,
    UPLINK,
    WAKE_S,
    kill_detection_s,
)

READ_S: Final = 2.0
"""A running worker has read a message this long after it arrived at its node."""
DOWN_WAIT_S: Final = 10.0
"""At a full send buffer, `publish` waits until the peer has been down for this long."""
HARMLESS_PAUSE_S: Final = 1.5
"""No node is hidden, and no leader resigns, during a pause of up to this length."""


def near(
    faults: Iterable[Fault], since: float, until: float, after_s: float = SETTLE_S
) -> list[Fault]:
    """Return the faults that overlap the period, or ended at most `after_s` before it.

    A short outage counts for at most `RECOVERY_S` after its end.
    """
    return [
        fault
        for fault in faults
        if fault.since <= until
        and since <= fault.at + (min(after_s, RECOVERY_S) if is_short(fault) else after_s)
    ]


def is_short(fault: Fault | records.Stalled) -> bool:
    """Whether a fault of `Outages` is a short outage of one node that no other fault overlaps."""
    return isinstance(fault, Fault) and fault.name == "short_outage"


def is_global(fault: Fault) -> bool:
    return fault.process is None and not fault.ways


class Outages:
    def __init__(self, history: History) -> None:
        self._history = history
        self.round_trip_s = history.run.round_trip_s
        endings = [fault for fault in history.faults if fault.name in ("kill", "drain")]
        self.endings = [_until_detected(fault, history) for fault in endings]
        self.stalls = [
            Fault("stall", stall.since, None if name == DRIVER else name, at=stall.at)
            for name, stall in history.all(records.Stalled)
            if _is_starvation(name, stall, history)
        ]
        """Waits for a CPU. They excuse lateness, but never silence."""
        faults = [fault for fault in history.faults if fault not in endings]
        self.connect_s = CONNECTION_ROUND_TRIPS * self.round_trip_s
        """How long a connection to a peer or the broker takes: 0 unless the run is distant."""
        faults = [_until_reconnected(fault, self.connect_s) for fault in faults]
        faults = [_cut_if_throttled(fault, history) for fault in faults]
        self.all = [_cut_unless_alone(x, faults + self.stalls, self.connect_s) for x in faults]
        """Everything that kept running nodes from communicating."""
        self.short = [fault for fault in self.all if is_short(fault)]
        self.all += [stall for stall in self.stalls if stall.at - stall.since > HARMLESS_PAUSE_S]
        self._spans: dict[tuple[Process, Process], list[tuple[float, float]]] = {}
        self.arrivals = Arrivals(history)
        lags = [self._after_faults(lag) for lag in measure_lags(history)]
        self.starvations = find_starvation([*filter(self._is_undisturbed, lags)], self.round_trip_s)
        self.backlogs = find_backlogs(lags, self.starvations)
        """They excuse the lateness of their process, but do not count as outages."""

    def _after_faults(self, lag: Lag) -> Lag:
        """Return the part of the lag that follows all injected faults."""
        ends = [min(fault.at, lag.at) for fault in self._faults_near(lag, after_s=0)]
        return replace(lag, since=max([lag.since, *ends]))

    def _faults_near(self, lag: Lag, after_s: float) -> list[Fault]:
        faults = [x for x in self.between(lag.sender, lag.receiver) if x.name != "stall"]
        return near(faults, lag.since, lag.at, after_s)

    def _is_undisturbed(self, lag: Lag) -> bool:
        """Whether only the machine can have delayed the message."""
        sender, receiver = lag.sender, lag.receiver
        if sender.is_throttled or receiver.is_throttled:
            return False
        is_known = sender.has_discovered(receiver, lag.since)
        return is_known and not self._faults_near(lag, RECONNECT_S)

    def is_behind(self, since: float, until: float, *processes: Process) -> bool:
        """Whether one of the processes had a backlog in the period. Without any, all count."""
        return bool(self._backlogs_near(since, until, processes))

    def caught_up_at(self, at: float, *processes: Process) -> float:
        """Return `at`, or when the processes had worked off the backlog that they had then."""
        return max([at, *[backlog.at for backlog in self._backlogs_near(at, at, processes)]])

    def _backlogs_near(
        self, since: float, until: float, processes: Iterable[Process]
    ) -> list[Fault]:
        """The messages that show a backlog are up to about `IN_FLIGHT_S` apart."""
        names = {process.name for process in processes}
        backlogs = [x for x in self.backlogs if not names or x.process in names]
        return near(backlogs, since, until + IN_FLIGHT_S, IN_FLIGHT_S)

    def finds_running_peer(self, process: Process, since: float, until: float) -> bool:
        """Whether a process first discovers a peer in this time, more than 1 s after both ran."""
        for peer in self._history.processes.values():
            found_at = min((up.at for up in process.events("PeerUp", about=peer)), default=inf)
            is_late = found_at > max(peer.started.at, process.started.at) + 1
            if is_late and since - PROPAGATION_S < found_at < until:
                return True
        return False

    def touching(self, process: Process) -> list[Fault]:
        """Return the faults of this process, and of its connections to any other."""
        return [
            fault
            for fault in self.all
            if fault.process == process.name or any(process.host in way for way in fault.ways)
        ]

    def between(self, one: Process, other: Process) -> list[Fault]:
        ends = {one.host, other.host, UPLINK}
        return [
            fault
            for fault in self.all
            if is_global(fault)
            or fault.process in (one.name, other.name)
            or any({*way} <= ends for way in fault.ways)
        ]

    @cached_property
    def seed_absences(self) -> list[Fault]:
        """The periods in which a seed refused connections."""
        absences = []
        for host in self._history.run.seed_hosts:
            since = self._history.run.at
            seeds = [each for each in self._history.processes.values() if each.host == host]
            for seed in sorted(seeds, key=lambda seed: seed.started.at):
                absences.append(Fault("no seed", since, seed.name, at=seed.started.at))
                since = seed.gone_at
        return absences

    def of_discovery(self, one: Process, other: Process) -> list[Fault]:
        """Return the faults of seeds that may have kept two nodes from learning of each other."""
        faults = [*self.seed_absences]
        for seed in self._history.processes.values():
            if seed.host in self._history.run.seed_hosts:
                faults += self.between(one, seed) + self.between(other, seed)
        since = max(one.started.since, other.started.since)
        until = since + self.connect_s  # a seed that ends sooner has not answered
        found = []
        for fault in sorted(faults, key=lambda fault: fault.since):
            if since <= fault.at + RECONNECT_S and fault.since <= until + IN_FLIGHT_S:
                found.append(fault)
                until = max(until, fault.at + IN_FLIGHT_S)
        return found

    def around(self, one: Process, other: Process, at: float) -> tuple[float, float] | None:
        """Return the start and end of the outage that affects a message which is sent `at`."""
        if span := self.long_outage_around(one, other, at):
            return span
        for fault in near(self.between(one, other), at, at + IN_FLIGHT_S):
            if is_short(fault):
                return fault.since, fault.at
        return None

    def long_outage_around(
        self, one: Process, other: Process, at: float
    ) -> tuple[float, float] | None:
        """Like `around`, without short outages. Faults that are too close for a reconnect count as
        one outage.
        """
        if (one, other) not in self._spans:
            faults = self.between(one, other) + self.of_discovery(one, other)
            self._spans[one, other] = _merge([fault for fault in faults if not is_short(fault)])
        for since, until in self._spans[one, other]:
            if since - IN_FLIGHT_S <= at <= until + RECONNECT_S:
                return since, until
        return None

    def healed_at(self, one: Process, other: Process, at: float) -> float:
        """Return `at`, or the end of the outage and backlog around it if that is later."""
        span = self.around(one, other, at)
        return self.caught_up_at(max(at, span[1]) if span else at, one, other)

    def arrived_by(self, sender: Process, receiver: Process, at: float) -> float:
        """Return the time by which a message that is sent `at` had arrived, unless it was lost.

        Order decides that, and no deadline. If the sender is killed first, the result is `inf`.
        """
        if sender is receiver:
            return at
        arrived_by = self.arrivals.proven_at(sender, receiver, at)
        if sender.was_killed:
            return arrived_by
        exited_at = max(at, sender.last_record_at)  # no later message can follow
        return min(arrived_by, self.healed_at(sender, receiver, exited_at))

    def read_by(self, sender: Process, receiver: Process, at: float) -> float:
        """Like `arrived_by`, for the time by which the receiver had read it from any queue."""
        arrived_by = self.caught_up_at(self.arrived_by(sender, receiver, at), receiver)
        pauses = [x for x in self.all + self.stalls if x.process == receiver.name]
        resumed_at = [pause.at for pause in near(pauses, arrived_by, arrived_by + READ_S, 0)]
        return max([arrived_by, *resumed_at]) + READ_S

    def dead_at(self, process: Process) -> float:
        """Return when a killed process had surely ended, which is just after `killed_at`."""
        kills = [x for x in self._history.faults if x.name == "kill" and x.process == process.name]
        return min((kill.at for kill in kills), default=inf)

    def outlasts_resume(self, one: Process, other: Process, at: float) -> bool:
        return self._outlasts(RESUME_S, one, other, at)

    def _outlasts(self, limit_s: float, one: Process, other: Process, at: float) -> bool:
        """Whether the outage around `at` may have lasted for longer, with its reconnects."""
        span = self.long_outage_around(one, other, at)
        if span is None:
            return False
        of_discovery = self.of_discovery(one, other)
        since = until = -inf
        faults = near(self.between(one, other) + of_discovery, *span, after_s=0)
        for fault in sorted(faults, key=lambda fault: fault.since):
            if is_short(fault):
                continue
            if fault.since >= until:
                since = fault.since
            is_quick = fault not in of_discovery and self._wakes_quickly(fault, one, other)
            until = max(until, fault.at + (WAKE_S + self.connect_s if is_quick else RECONNECT_S))
            is_affected = since - IN_FLIGHT_S <= at <= max(until, fault.at + RECONNECT_S)
            if is_affected and until - since > limit_s:
                return True
        return False

    def _wakes_quickly(self, fault: Fault, one: Process, other: Process) -> bool:
        """Whether the fault is a pause, after which both nodes have enough CPU time."""
        if fault.name != "pause" or one.is_throttled or other.is_throttled:
            return False
        period = fault.at, fault.at + RECONNECT_S
        is_starved = any(x.since < period[1] and period[0] < x.at for x in self.starvations)
        return not is_starved and not near(self.stalls, *period, after_s=0)

    def may_lose(self, sender: Process, receiver: Process, at: float) -> bool:
        """Whether a message is beyond this promise, so that its loss only has to be reported.

        "Messages survive pauses, broken connections and partitions of up to `resume_s` (60 s), as
        long as they fit in the buffers." Nothing is held for a node that has ended, or by one.
        """
        if sender is receiver:
            return False
        if self.outlasts_resume(sender, receiver, at) or self.may_overflow(sender, receiver, at):
            return True
        span = self.long_outage_around(sender, receiver, at)
        ends_at = min(sender.gone_at, receiver.gone_at)
        is_slow = near(self.stalls, at, ends_at, 0) or self.is_behind(at, ends_at, sender, receiver)
        if is_slow and ends_at < self.arrived_by(sender, receiver, at):
            return True
        if span is not None:
            return ends_at < span[1] + RECONNECT_S
        # A closing sender waits for longer than a short outage.
        span = self.around(sender, receiver, at)
        return span is not None and min(sender.killed_at, receiver.gone_at) < span[1] + RECOVERY_S

    def may_overflow(self, sender: Process, receiver: Process, at: float) -> bool:
        """Whether the send buffer may have been full for so long that publishers stop waiting.

        Nobody waits for a node that is not discovered yet.
        """
        span = self.around(sender, receiver, at)
        is_new = at < max(sender.started.at, receiver.started.at) + RECONNECT_S
        is_starved = near(self.stalls, at, at + RECONNECT_S, RECONNECT_S)
        since, until = span or (at - RECONNECT_S, at)
        is_long = self._outlasts(DOWN_WAIT_S, sender, receiver, at)
        if self.is_behind(at, at, sender, receiver):
            unread_since = self.arrivals.unread_since(sender, receiver, at)
            since = min(since, unread_since)
            is_long |= self.healed_at(sender, receiver, at) - unread_since > DOWN_WAIT_S
        if not (is_new or is_starved or is_long):
            return False
        return sent_much(sender, since - 2 * IN_FLIGHT_S, until + RECONNECT_S)

    def is_calm(self, since: float, until: float = inf, after_s: float = SETTLE_S) -> bool:
        """Whether no fault of any kind was near the period, and no backlog in it."""
        faults = near(self.all + self.endings + self.stalls, since, until, after_s)
        return not faults and not self.is_behind(since, until)


def sent_much(sender: Process, since: float, until: float) -> bool:
    """Whether the payloads of this period, with their overhead, could fill a send buffer."""
    sent = sender.all(records.Called) + sender.all(records.Replying)
    return sum(each.size_bytes for each in sent if since <= each.at <= until) > OUTBOX_BYTES * 0.8


def _is_starvation(name: str, stall: records.Stalled, history: History) -> bool:
    """Whether the stall delayed a running node or the proxies, and was not injected."""
    if name == DRIVER:
        return stall.at > history.run.at
    process, faults = history.processes.get(name), near(history.faults, stall.since, stall.at, 0)
    is_paused = any(fault.name == "pause" and fault.process == name for fault in faults)
    if process is None or process.is_throttled or is_paused:
        return False
    return stall.at > process.started.since


def _until_detected(ending: Fault, history: History) -> Fault:
    """Over a broker, a kill lasts until the other nodes have hidden the process."""
    if ending.name == "kill" and history.run.has_broker:
        return replace(ending, at=ending.at + kill_detection_s(history.run.round_trip_s))
    return ending


def _until_reconnected(fault: Fault, reconnect_s: float) -> Fault:
    """guarantees.md: "Reconnecting counts as part of the outage." That takes long at a distance."""
    if is_short(fault) or fault.name == "broker_restart":
        return replace(fault, at=fault.at + reconnect_s)
    return fault


def _cut_if_throttled(fault: Fault, history: History) -> Fault:
    """A throttled process reconnects slowly, so none of its outages is short."""
    hosts = {process.host for process in history.processes.values() if process.is_throttled}
    return replace(fault, name="cut") if is_short(fault) and fault.host in hosts else fault


def _cut_unless_alone(fault: Fault, faults: list[Fault], reconnect_s: float) -> Fault:
    """Return a short outage as an ordinary cut if it took too long, or another fault overlaps."""
    if not is_short(fault):
        return fault
    is_too_long = fault.at - fault.since > SHORT_OUTAGE_S + reconnect_s
    is_overlapped = any(_overlaps(other, fault) for other in faults if other is not fault)
    return replace(fault, name="cut") if is_too_long or is_overlapped else fault


def _overlaps(other: Fault, short: Fault) -> bool:
    if is_short(other):
        return bool(near([other], short.since, short.at + OUTAGES_APART_S, OUTAGES_APART_S))
    after_s = IN_FLIGHT_S if other.name == "stall" else RECONNECT_S
    return bool(near([other], short.since, short.at + RECOVERY_S, after_s))


def _merge(faults: list[Fault]) -> list[tuple[float, float]]:
    spans: list[tuple[float, float]] = []
    for fault in sorted(faults, key=lambda fault: fault.since):
        if spans and fault.since < spans[-1][1] + RECONNECT_S:
            spans[-1] = (spans[-1][0], max(spans[-1][1], fault.at))
        else:
            spans.append((fault.since, fault.at))
    return spans
