"""Accounts for each job and request. For each queue group that has accepted a job:

    loss       It is finished, has expired, is given up for a reason, or some node or disk has it.
               A kill excuses its loss only if no other node had received it yet, or if an earlier
               *interruption* may have taken its second copy, which could not be replaced yet.
    copies     Two nodes have it once the cluster has been *healthy* for `_SETTLE_S`, unless its
               group has no worker and its owner may have been lost.
    repeats    It runs again only after a failed or stopped run, or after an interruption. At most
               one of its runs lacks `redelivered`. No node starts a job that it has finished.
    order      One publisher's jobs of one key start in order, unless the key may have moved.
    refusals   It never runs if its caller was told that it is undelivered.

An interruption is a kill, a node that stops waiting for a silent one, or a close in an unhealthy
cluster. A healthy cluster has no fault, and its nodes have noticed the end of all earlier ones.
A request runs at most once.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations
from math import inf
from typing import Final, NoReturn

from crdtpubsub._protocol.delivery.jobs.job import Ending, Job
from crdtpubsub._protocol.delivery.jobs.table import FAILURES_MAX
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.delivery.responses.ticket import Ticket
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.sim.jobs.worker import REPLY_PREFIX, Run, SimulatedWorker
from crdtpubsub.sim.process import Process, payload_of
from crdtpubsub.sim.world import World

_SAMPLE_S: Final = 0.1
_SETTLE_S: Final = 5.0

JobName = tuple[bytes, str]
"""A payload and a queue group."""


@dataclass(slots=True, eq=False)
class Call:
    """A message, and what its caller has learned."""

    process: Process
    message: Outgoing
    at: float
    receipt: Receipt | None = None
    ticket: Ticket | None = None
    request: PendingRequest | None = None
    runs: dict[str, list[Run]] = field(default_factory=dict)  # by group, in the order of starts

    def outcomes(self) -> dict[str, Outcome]:
        """Return the outcome for each queue group, as far as the caller knows it."""
        if self.ticket is not None and self.ticket.ready:
            return dict(self.ticket.receipt(names_of=list).groups)
        return {} if self.receipt is None else dict(self.receipt.groups)


class Ledger:
    def __init__(self, world: World, scope: str) -> None:
        self.calls: dict[bytes, Call] = {}  # by payload, in call order
        self.workers: list[SimulatedWorker] = []
        self._world = world
        self._scope = scope
        self._unhealthy_at = [world.now]
        self._settled_since = world.now  # the start of the last `_SETTLE_S` of health
        self._ends_at: list[float] = []  # of the processes whose end was an interruption
        self._members: dict[str, list[SimulatedWorker]] = {}  # by group
        self._changed_at = defaultdict[str, list[float]](list)  # of those members
        self._unserved_at: dict[str, float] = {}  # when each group last had no member
        self._shared: set[JobName] = set()  # two nodes have had these at once
        self._single_since: dict[JobName, float] = {}
        self._excused: set[JobName] = set()
        self._given_up_checked = Counter[Process]()
        self._is_open = True
        world.on_end.append(self._on_end)
        self._sample()

    def _fail(self, name: JobName, text: str) -> NoReturn:
        payload, group = name
        publisher = self.calls[payload].process.index
        self._world.checks.fail(f"{payload.strip()!r} of node {publisher} for {group!r}: {text}")

    # ---------------------------------------------------------------- the state of the cluster

    def is_healthy(self) -> bool:
        world = self._world
        running = world.running()
        if world.network.cuts or world.network.weather.loss or len(running) < 3:
            return False
        nodes = {process.node for process in running}
        for process in running:
            cluster = process.engine.cluster
            is_slow = (
                process.paused or process.cpu or any(x.stalled for x in process.links.values())
            )
            lacks_broker = cluster.broker and not process.engine.brokered.connected
            if is_slow or lacks_broker:
                return False
            for peer in process.engine.peers():
                is_well = peer.state is PeerState.ALIVE and self._scope in peer.info.scopes
                if not (is_well if peer.node in nodes else not cluster.is_expected(peer.node)):
                    return False
        return all(world.network.in_touch(a, b) for a, b in combinations(running, 2))

    def _was_unhealthy(self, since: float) -> bool:
        return self._unhealthy_at[-1] >= since

    def _interruptions(self, since: float, until: float) -> int:
        processes = self._world.processes
        closed = {process.node for process in processes if process.has_closed}
        released_at = [at for x in processes for at, node in x.releases if node not in closed]
        closes = [x for x in self._world.running() if self._closes_unhealthily(x)]
        return len(closes) + sum(since <= at <= until for at in [*self._ends_at, *released_at])

    def _closes_unhealthily(self, process: Process) -> bool:
        return self._was_unhealthy(since=process.closing_since - _SETTLE_S)

    def held_by(self, process: Process) -> set[JobName]:
        """Return the jobs that a process owns, keeps or has borrowed."""
        service = process.dispatcher.jobs
        jobs: list[Job | None] = [*service.table.jobs.values()]
        jobs += [job for kept in service.keeper.by_owner.values() for job in kept.values()]
        for worker in self.workers:
            if worker.process is process:
                jobs += [run.job for run in [*worker.unread, *worker.running.values()]]
        return {
            _name_of(job) for job in jobs if job and job.payload in self.calls and job.queue.group
        }

    def _copies(self) -> Counter[JobName]:
        return Counter([name for x in self._world.running() for name in sorted(self.held_by(x))])

    def _saved(self) -> set[JobName]:
        return {_name_of(job) for disk in self._world.disks.values() for job in disk.jobs.values()}

    def _is_finished(self, name: JobName) -> bool:
        payload, group = name
        call = self.calls[payload]
        max_age_s = call.message.max_age_ms / 1000 or inf
        has_expired = self._world.now >= call.at + max_age_s
        return has_expired or any(x.ending is Ending.FINISHED for x in call.runs.get(group, ()))

    # ---------------------------------------------------------------- during the simulation

    def _sample(self) -> None:
        if not self._is_open:
            return
        now = self._world.now
        if not self.is_healthy():
            self._unhealthy_at.append(now)
        if not self._was_unhealthy(since=now - _SETTLE_S):
            self._settled_since = now - _SETTLE_S
        self._note_members()
        self._check_given_up()
        copies = self._copies()
        self._shared.update([name for name, count in copies.items() if count > 1])
        single = [name for name, count in copies.items() if count == 1]
        self._single_since = {name: self._single_since.get(name, now) for name in single}
        for name, since in self._single_since.items():
            is_overdue = now - max(since, self._unhealthy_at[-1]) > _SETTLE_S
            if is_overdue and not (self._is_finished(name) or self._awaits_adoption(name)):
                self._fail(name, "only one node has it, although the cluster is healthy")
        self._world.later(_SAMPLE_S, self._sample)

    def _awaits_adoption(self, name: JobName) -> bool:
        """A keeper adopts the jobs of a silent owner only once their group has a worker."""
        payload, group = name
        is_unserved = self._unserved_at.get(group, inf) >= self._world.now - _SETTLE_S
        return is_unserved and self._interruptions(self.calls[payload].at, self._world.now) > 0

    def _note_members(self) -> None:
        for group in {worker.queue.group: None for worker in self.workers}:
            members = [x for x in self.workers if x.queue.group == group and x.is_member]
            if members != self._members.get(group):
                self._members[group] = members
                self._changed_at[group].append(self._world.now)
            if not members:
                self._unserved_at[group] = self._world.now

    def _on_end(self, process: Process) -> None:
        now = self._world.now
        if process.has_closed:
            if self._closes_unhealthily(process):
                self._ends_at.append(now)
            return
        copies = self._copies()
        for name in self.held_by(process):
            payload, _ = name
            since = max(self.calls[payload].at, self._settled_since)
            may_be_single = self._interruptions(since, now) or self._awaits_adoption(name)
            if not copies[name] and (name not in self._shared or may_be_single):
                self._excused.add(name)
        self._ends_at.append(now)

    def on_start(self, run: Run) -> None:
        call = self.calls[run.payload]
        group = run.worker.queue.group
        name = run.payload, group
        earlier = [*call.runs.setdefault(group, [])]
        call.runs[group].append(run)
        if run.worker.member in call.message.excluded:
            self._fail(name, "the excluded worker got it")
        if run.job is None:
            if earlier or len(call.runs) > 1:
                self._fail(name, "the request runs twice")
            return
        if run.job.headers != call.message.headers:
            self._fail(name, f"it has the headers {run.job.headers}")
        if not run.redelivered and not all(x.redelivered for x in earlier):
            self._fail(name, "it runs again without `redelivered`")
        finished_on = [x.worker.process for x in earlier if x.ending is Ending.FINISHED]
        if run.worker.process in finished_on:
            self._fail(name, "it runs on a node that has finished it before")
        is_needless = any(x.ending in (Ending.FINISHED, None) for x in earlier)
        if is_needless and not self._interruptions(call.at, run.started_at):
            self._fail(name, "it runs again without a reason")

    def _check_given_up(self) -> None:
        now = self._world.now
        for process in self._world.processes:
            for job, cause in process.given_up[self._given_up_checked[process] :]:
                if (call := self.calls.get(job.payload)) is None:
                    continue
                group = job.queue.group
                if cause == "jobs_failed":
                    failed = [x for x in call.runs.get(group, ()) if x.ending is Ending.FAILED]
                    has_reason = len(failed) + self._interruptions(call.at, now) >= FAILURES_MAX
                else:
                    since = now - _SETTLE_S
                    is_unserved = self._unserved_at.get(group, now) >= since
                    has_reason = not job.is_named and (is_unserved or self._was_unhealthy(since))
                if not has_reason:
                    self._fail(_name_of(job), f"it is given up without a reason: {cause}")
                self._excused.add(_name_of(job))
            self._given_up_checked[process] = len(process.given_up)

    # ---------------------------------------------------------------- at the end

    def check(self) -> None:
        self._is_open = False
        self._check_given_up()
        kept = {*self._copies(), *self._saved()}
        for payload, call in self.calls.items():
            self._check_caller(call)
            for group, outcome in call.outcomes().items():
                name = payload, group
                if outcome.refused:
                    if group in call.runs:
                        self._fail(name, f"{outcome}, and delivered")
                elif group and not (self._is_finished(name) or name in kept | self._excused):
                    self._fail(name, "it is lost")
        for first, second in self._overtaken():
            if not self._may_have_moved(first):
                self._fail(_name_of_run(first), f"{second.payload.strip()!r} has overtaken it")

    def _check_caller(self, call: Call) -> None:
        name = call.message.payload, ""
        waiter = call.ticket or call.request
        if waiter is not None and call.process.running and not waiter.ready:
            self._fail(name, "never settled")
        if call.runs and not (waiter or call.receipt):
            self._fail(name, "the call failed with nothing sent, and it was delivered")
        if (request := call.request) is None:
            return
        is_refused = request.was_withdrawn or (request.outcome and request.outcome.refused)
        if is_refused and call.runs:
            self._fail(name, "the request is refused, and delivered")
        if request.reply and payload_of(request.reply) != REPLY_PREFIX + call.message.payload:
            self._fail(name, f"it is answered by {payload_of(request.reply)!r}")

    def _overtaken(self) -> Iterator[tuple[Run, Run]]:
        """Yield the first runs of two jobs with one key that a worker has started out of order."""
        latest: dict[tuple[Process, bytes, SimulatedWorker], Run] = {}
        for call in self.calls.values():
            if call.message.key is None or call.request is not None:
                continue
            for run, *_ in call.runs.values():
                lane = call.process, call.message.key, run.worker
                before = latest.get(lane)
                order = run.worker.runs.index
                if before is not None and order(run) < order(before):
                    yield before, run
                latest[lane] = run

    def _may_have_moved(self, run: Run) -> bool:
        group = run.worker.queue.group
        if [x for x in self.workers if x.queue.group == group] == [run.worker]:
            return False
        since = self.calls[run.payload].at - _SETTLE_S
        changes = [*self._changed_at[group], *self._unhealthy_at]
        return any(since <= at <= run.started_at + _SAMPLE_S for at in changes)


def _name_of(job: Job) -> JobName:
    return job.payload, job.queue.group


def _name_of_run(run: Run) -> JobName:
    return run.payload, run.worker.queue.group
