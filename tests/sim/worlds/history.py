"""What the programs of one episode did, and the checks of `docs/guarantees.md` against that."""

from dataclasses import dataclass, field
from typing import Final, NamedTuple, NoReturn

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.delivery.responses.ticket import Ticket
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.sim.order import ArrivalOrder
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import World

_TRANSIT_S: Final = 1.5
"""The longest delay of the simulated network, which no node can add to the age of a message."""


class Subscription(NamedTuple):
    process: Process
    scope: str
    channel: str
    client: str
    group: str


@dataclass(slots=True)
class Call:
    process: Process
    message: Outgoing
    at: float
    audience: list[Subscription]  # whose `subscribe` had returned
    down: set[Process]
    losses: int  # that the node had reported before
    result: Receipt | Ticket | PendingRequest | None = None
    abandoned: bool = False  # its scope was closed before all nodes had answered
    waited_in: frozenset[str] = frozenset()  # the groups whose jobs waited at its return or close

    def __str__(self) -> str:
        return f"{self.message.payload.decode()} of node {self.process.index}"

    def shares(self) -> list[list[Subscription]]:
        """Return the sets of subscribers of which one each must get the message."""
        shares: dict[object, list[Subscription]] = {}
        for member in self.audience:
            shares.setdefault(member.group or member, []).append(member)
        return [*shares.values()]

    def is_refused(self, share: list[Subscription]) -> bool:
        """Return whether the caller has learned that these subscribers do not get the message."""
        result, group, owner = self.result, share[0].group, share[0].process.node
        if not isinstance(result, Receipt | Ticket):
            return True  # a request has a check of its own
        owners = result.ungrouped or result.owners if isinstance(result, Ticket) else result.owners
        # In a sharded scope, the publisher may not know the groups of a node that it cannot reach.
        outcome = result.groups.get(group) or owners.get(owner)
        return outcome is not None and outcome.refused


@dataclass(slots=True)
class History:
    """The script sets the exceptions that the guarantees make for the fault of the episode."""

    world: World
    since: float
    calls: dict[bytes, Call] = field(default_factory=dict)  # by payload, in call order
    has_fault: bool = False
    exceeds_resume_s: bool = False  # messages may be lost, but not silently
    has_kill: bool = False  # jobs may wait for the killed worker, or run twice
    new: set[Process] = field(default_factory=set)  # these may skip a peer in `subscribe`
    were_hidden: set[Process] = field(default_factory=set)
    cut_off: set[Process] = field(default_factory=set)  # started without their seed or broker
    known_at_close: list[set[str]] = field(default_factory=list)
    """The peers of each node that closed a scope during its start. The others may get a gap."""

    def _fail(self, text: str) -> NoReturn:
        self.world.checks.fail(text)

    def _arrivals(self, call: Call, share: list[Subscription]) -> int:
        """Count the copies that a subscriber, or any member of a queue group, has got."""
        first, payload = share[0], call.message.payload
        if not first.group:
            return first.process.delivered.count((first.client, call.message.channel, payload))
        jobs = [job for process in self.world.processes for job in process.worked]
        return jobs.count((first.group, first.client, payload))

    def _is_kept(self, call: Call, share: list[Subscription]) -> bool:
        """Return whether another node has a backup of a job, or a killed one may have had it."""
        name = call.message.payload, share[0].group
        keepers = [x.dispatcher.jobs.keeper for x in self.world.processes]
        jobs = [job for x in keepers for kept in x.by_owner.values() for job in kept.values()]
        return name in [(x.payload, x.queue.group) for x in jobs] or self._is_with_dead(call, share)

    def _repeats(self, call: Call, share: list[Subscription]) -> int:
        """Count the runs of a job that a kill or a long outage allows besides one other."""
        name = share[0].group, call.message.payload
        flagged = sum(process.redelivered.count(name) for process in self.world.processes)
        return flagged if self.has_kill or self.exceeds_resume_s else 0

    # ---------------------------------------------------------------- when a call returns

    def hidden(self) -> set[Process]:
        """Return the nodes that some other node considers down."""
        running, hidden = self.world.running(), self.world.checks.hidden
        return {x for x in running if any(x.node in hidden[other.node] for other in running)}

    def note_handed_over(self, process: Process, scope: str) -> None:
        """Note the jobs that still wait as their scope closes. They move to another owner."""
        for job in process.dispatcher.jobs.table.jobs.values():
            call = self.calls.get(job.payload)
            if call and job.queue.scope == scope and job.worker is None:
                call.waited_in |= {job.queue.group}

    def is_misled(self, process: Process) -> bool:
        """Return whether a new node may take itself for the first of its cluster.

        It waits neither for a seed that refuses, nor for nodes that the broker has lost, and for
        silent ones only for `resume_s`. But it knows whether it has reached its broker.
        """
        if process in self.cut_off:
            return process.engine.brokered.has_roll or not process.engine.cluster.broker
        is_overdue = self.world.now - self.since > self.world.config.resume_s
        return process in self.new and is_overdue

    def check_flushed(self, calls: list[Call], down: set[Process]) -> None:
        """Check a flush that has succeeded. `down` are the nodes that were down as it began."""
        for call in calls:
            if call.message.max_age_ms or call.process.losses[call.losses :]:
                continue
            for share in call.shares():
                nodes = {member.process for member in share}
                if nodes & (down | call.down | self._unknown_to(call.process)) or call.is_refused(
                    share
                ):
                    continue
                if not (self._arrivals(call, share) or self._is_kept(call, share)):
                    self._fail(f"flush succeeded, and {call} has not reached {_name(share)}")

    def check_list(self, reader: Process, members: list[Subscription]) -> None:
        """Check a member list that its node calls complete."""
        self.were_hidden |= self.hidden()  # their members arrive later, as changes
        for process, scope, channel, client, _ in members:
            listed = {row[:2] for row in reader.engine.members(scope, channel)}
            if (process.node, client) not in listed and process not in self.were_hidden:
                self._fail(f"the complete list of node {reader.index} lacks node {process.index}")

    # ---------------------------------------------------------------- at the end

    def check(self) -> None:
        for process in self.world.running():
            self._check_order(process)
            self._check_ages(process)
            may_gap = self.has_fault or any(process.node not in x for x in self.known_at_close)
            if not may_gap and self._has_unexplained_gap(process):
                self._fail(f"on_gap on node {process.index} without a fault")
        if wrong := self.unfinished():
            self._fail(wrong)

    def _has_unexplained_gap(self, receiver: Process) -> bool:
        """Each confirmed broadcast that was still unsent at its timeout explains one later gap."""
        refused_at = [
            call.at
            for call in self.calls.values()
            if isinstance(call.result, Ticket)
            and call.message.owner is None
            and call.result.ungrouped.get(receiver.node) is Outcome.REFUSED_LAGGING
        ]
        gaps_at = [at for at in receiver.gap_times if at >= self.since]
        pairs = zip(gaps_at, refused_at, strict=False)
        return len(gaps_at) > len(refused_at) or any(gap < call for gap, call in pairs)

    def unfinished(self) -> str | None:
        """Describe a call that still lacks an arrival, a report or an answer."""
        for call in self.calls.values():
            if isinstance(call.result, Ticket | PendingRequest) and self._waits_in_vain(call):
                return f"{call} still waits for an answer"
            for share in call.shares():
                if (count := self._arrivals(call, share)) > 1 + self._repeats(call, share):
                    return f"{call} reached {_name(share)} {count} times"
                if not count and not self._may_be_lost(call, share):
                    return f"{call} is lost for {_name(share)}"
        return None

    def _unknown_to(self, sender: Process) -> set[Process]:
        """Return the nodes whose subscriptions a fault may hide from a publisher."""
        # A seed names only the nodes that are up, whereas a broker names all.
        has_seed = sender in self.new and not sender.engine.cluster.broker
        unknown = self.new | self.were_hidden if has_seed else self.new
        return unknown if self.has_fault else set()

    def _waits_in_vain(self, call: Call) -> bool:
        assert isinstance(call.result, Ticket | PendingRequest)
        jobs = call.result.jobs if isinstance(call.result, Ticket) else ()
        queues = call.process.dispatcher.jobs.table.queues
        awaits_new_worker = any(job.caller and not queues[job.queue].listed for job in jobs)
        return not (call.result.ready or awaits_new_worker or self._holds_for_dead(call.process))

    def _holds_for_dead(self, sender: Process) -> bool:
        """Behind a broker, a killed node may only have lost its connection."""
        return any(not x.running and x.node in sender.sender.held for x in self.world.processes)

    def _is_with_dead(self, call: Call, share: list[Subscription]) -> bool:
        """Return whether a job may be held for a killed worker, or its ticket has named that."""
        is_known = self._holds_for_dead(call.process) or isinstance(call.result, Ticket)
        return bool(share[0].group) and self.has_kill and is_known

    def _may_be_lost(self, call: Call, share: list[Subscription]) -> bool:
        sender, nodes, is_job = call.process, {x.process for x in share}, bool(share[0].group)
        if call.is_refused(share):
            return self.has_fault or sender in self.new or not isinstance(call.result, Receipt)
        if call.message.max_age_ms and (self.has_fault or sender.publications.expired):
            return True
        is_abandoned = is_job and call.abandoned and sender.losses[call.losses :]
        if is_abandoned or self._is_with_dead(call, share):
            return True
        has_gap = any(at >= call.at for x in nodes for at in x.gap_times[-1:])
        is_unknown = sender in self.cut_off or bool(nodes & self._unknown_to(sender))
        return has_gap and (self.exceeds_resume_s or is_unknown)

    def _check_order(self, receiver: Process) -> None:
        numbers = {payload: number for number, payload in enumerate(self.calls)}
        groups = {(client, payload): group for group, client, payload in receiver.worked}
        order = ArrivalOrder()
        for at, (client, _, payload) in enumerate(receiver.delivered):
            if (call := self.calls.get(payload)) is None or call.process is receiver:
                continue
            # A job may have waited for a link, or moved. Later calls also pass a confirmed one.
            group = groups.get((client, payload))
            if group is not None and (self.has_fault or isinstance(call.result, Ticket)):
                continue
            run = receiver.job_runs.get(at)
            is_in_order = order.add(call.process, numbers[payload], client, run)
            if not is_in_order and group not in call.waited_in:  # a waiting job may be overtaken
                self._fail(f"{call} arrived out of order on node {receiver.index}")

    def _check_ages(self, receiver: Process) -> None:
        for payload, (at, age_ms) in receiver.ages.items():
            call = self.calls.get(payload)
            if call and age_ms < call.message.max_age_ms < 1000 * (at - call.at - _TRANSIT_S):
                self._fail(f"{call} arrived as fresh after {at - call.at:.1f} s")


def _name(share: list[Subscription]) -> str:
    first = share[0]
    return f"group {first.group}" if first.group else f"node {first.process.index}"
