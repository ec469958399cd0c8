"""Accounts for each job and request of the prefetch workload.

The rules, for each queue group that has accepted a job:

- No job is delivered twice, to its excluded member, with other headers, or although it was refused.
- A job that is never delivered was reported, is still buffered, or its publisher has ended.
- A job exceeds a prefetch only if it has a key, or is handed over.
- The only worker of a group gets the jobs of each publisher in call order. Only a hand-over may
  pass a job, which was then on its way, and is returned later.

A dropped send buffer names its jobs (`RecordingOutbound`). Other reports have only a channel and a
count, so the jobs that remain unexplained must not exceed those counts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final, NoReturn

from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.buffers.batch import batch_in
from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry
from crdtpubsub._protocol.delivery.buffers.queues import Turn
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.delivery.responses.ticket import Ticket
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.sim.prefetch.worker import REPLY_PREFIX, Delivery, SimulatedWorker
from crdtpubsub.sim.process import Process, payload_of
from crdtpubsub.sim.world import World

SOLO: Final = "solo"
"""A queue group whose name begins like this has only one worker, ever."""

_ALL_GROUPS: Final = ""
"""The group of a message that was buffered before its jobs were routed, or of one with a key."""


@dataclass(slots=True, eq=False)
class Call:
    """A job or a request, and what its caller has learned."""

    process: Process
    message: Outgoing
    at: float
    learning: bool  # the node may not know all workers yet
    receipt: Receipt | None = None  # of an unconfirmed job
    blockers: Blockers = field(default_factory=list)
    ticket: Ticket | None = None  # of a confirmed job
    request: PendingRequest | None = None
    takers: list[SimulatedWorker] = field(default_factory=list)  # `Ledger.check` fills it

    def times_delivered(self, group: str) -> int:
        return [worker.group for worker in self.takers].count(group)


@dataclass(slots=True, eq=False)
class HandOver:
    """A flush, a removal, a drain or a close."""

    process: Process
    began_at: float
    waiting: set[tuple[bytes, str]]  # the payload and group of each job that waited then
    covers_until: float = inf  # it may hand over the jobs that were published until then
    ended_at: float = inf


class Ledger:
    def __init__(self, world: World, channel: str) -> None:
        self.calls: dict[bytes, Call] = {}  # by payload, in call order
        self.workers: list[SimulatedWorker] = []  # including the former ones
        self.hand_overs: list[HandOver] = []
        self._world = world
        self._subject = f"channel {channel!r}"  # of the reports

    def check(self) -> None:
        for call in self.calls.values():
            call.takers = []
        for worker in self.workers:
            for delivery in worker.deliveries:
                self.calls[delivery.payload].takers.append(worker)
                self._check_delivery(worker, delivery)
        for call in self.calls.values():
            if wrong := _wrong_takers(call) or _wrong_job(call) or _wrong_request(call):
                self._fail(call, wrong)
        for worker in self.workers:
            if worker.group.startswith(SOLO):
                self._check_order(worker)
        for process in self._world.processes:
            if process.running or process.has_closed:
                self._check_losses(process)

    def _fail(self, call: Call, text: str) -> NoReturn:
        name = call.message.payload.strip()
        self._world.checks.fail(f"{name!r} of node {call.process.index}: {text}")

    # ---------------------------------------------------------------- deliveries

    def _check_delivery(self, worker: SimulatedWorker, delivery: Delivery) -> None:
        call = self.calls[delivery.payload]
        _, _, headers, _, _ = delivery.row
        if headers != call.message.headers:
            self._fail(call, f"arrived with the headers {headers}")
        has_key = call.message.key is not None
        if delivery.exceeds_prefetch and not has_key and not self._is_handed_over(call, delivery):
            self._fail(call, f"exceeds the prefetch of {worker.client}")

    def _is_handed_over(self, call: Call, delivery: Delivery) -> bool:
        return any(
            x.began_at <= delivery.at and call.at <= min(x.covers_until, x.ended_at)
            for x in self.hand_overs
            if x.process is call.process
        )

    def _check_order(self, worker: SimulatedWorker) -> None:
        places = {payload: place for place, payload in enumerate(self.calls)}
        arrived = defaultdict[Process, list[Delivery]](list)  # by publisher
        for delivery in worker.deliveries:
            call = self.calls[delivery.payload]
            is_job = call.request is None and call.message.key is None
            if not is_job:
                continue
            for before in arrived[call.process]:
                payload = before.payload
                is_overtaken = places[payload] > places[delivery.payload]
                if is_overtaken and not self._passed_a_job_in_flight(before, delivery):
                    self._fail(call, f"was overtaken by {payload.strip()!r} at {worker.client}")
            arrived[call.process].append(delivery)

    def _passed_a_job_in_flight(self, first: Delivery, passed: Delivery) -> bool:
        """Return whether `first` was handed over before `passed` had returned to its publisher."""
        to, _, _, _, _ = first.row
        waited_alone = any(
            (first.payload, to.group) in x.waiting and (passed.payload, to.group) not in x.waiting
            for x in self.hand_overs
        )
        return to.ignores_prefetch and (waited_alone or first.at < passed.at)

    # ---------------------------------------------------------------- unconfirmed jobs that lack

    def _check_losses(self, publisher: Process) -> None:
        missing = self._missing(publisher)
        reported = self._reported(publisher)
        expiring = [call for call in missing if call.message.max_age_ms]
        unexplained = len(missing) - min(len(expiring), reported["jobs_expired"])
        # These messages were never encoded.
        unnamed = [x.publications for x in _buffered_or_reported(publisher) if not batch_in(x)]
        lost = reported["jobs_without_worker"] + reported["returned"] + sum(unnamed)
        if unexplained > lost + self._logged_by_receivers(publisher):
            names = [call.message.payload.strip() for call in missing]
            self._world.checks.fail(
                f"node {publisher.index} has lost jobs without a report: it reports "
                f"{lost} as lost and {reported['jobs_expired']} as expired of {names}"
            )

    def _reported(self, publisher: Process) -> Counter[str]:
        counts = Counter[str]()
        for report in publisher.reports:
            if report.subject == self._subject:
                counts[report.kind] += report.count
        return counts

    def _missing(self, publisher: Process) -> list[Call]:
        """Return a call for each accepted job that is not delivered, buffered or named as lost."""
        groups_by_payload = _jobs_in(_buffered_or_reported(publisher))
        for payload, group in waiting_jobs(publisher):
            groups_by_payload[payload].add(group)
        return [
            call
            for payload, call in self.calls.items()
            if call.process is publisher
            for group in _accepted_groups(call)
            if not call.times_delivered(group)
            and groups_by_payload[payload].isdisjoint((group, _ALL_GROUPS))
        ]

    def _logged_by_receivers(self, publisher: Process) -> int:
        """Count the jobs that other nodes may have failed to return to this one, and logged."""
        return sum(
            report.count
            for there in self._world.processes
            if publisher.node in there.released
            for report in there.returned
            if report.kind == "not_returned"
        )


def waiting_jobs(publisher: Process) -> set[tuple[bytes, str]]:
    """Return the payload and the group of each job that waits for a free worker."""
    return {
        (job.message.payload, job.group)
        for pools in publisher.dispatcher.waiting.pools.values()
        for pool in pools.values()
        for job in pool.jobs
    }


def _buffered_or_reported(publisher: Process) -> list[QueueEntry]:
    """A real node that closes reports the rest of its buffers, so those count after a close too."""
    buffered = [entry for _, entries in publisher.sender.unacknowledged() for entry in entries]
    return [*buffered, *publisher.publications.reported]


def _jobs_in(entries: Iterable[QueueEntry]) -> defaultdict[bytes, set[str]]:
    groups_by_payload = defaultdict[bytes, set[str]](set)
    for batch in filter(None, map(batch_in, entries)):
        for to, payload, _, _, _ in batch.rows():
            groups_by_payload[payload].add(to.group)
    return groups_by_payload


def _accepted_groups(call: Call) -> Sequence[str]:
    if call.receipt is None:
        return ()
    if call.learning and Outcome.REFUSED_LAGGING in call.receipt.owners.values():
        return ()  # for a deferred job, only the node of its workers shows the refusal
    refused = {x.group for x in call.blockers if isinstance(x, Turn) and x.refused}
    groups = call.receipt.groups
    return [x for x in groups if not groups[x].refused and refused.isdisjoint((x, _ALL_GROUPS))]


def _wrong_takers(call: Call) -> str | None:
    if any(call.times_delivered(worker.group) > 1 for worker in call.takers):
        return "a group got it twice"
    if any(worker.member in call.message.excluded for worker in call.takers):
        return "the excluded member got it"
    if call.takers and not (call.receipt or call.ticket or call.request):
        return "the call failed with nothing sent, and it was delivered"
    waiter = call.ticket or call.request
    if waiter is not None and call.process.running and not waiter.ready:
        return "never settled"
    return None


def _wrong_job(call: Call) -> str | None:
    result = call.receipt or call.ticket
    for group, outcome in () if result is None else result.groups.items():
        if outcome.refused and call.times_delivered(group):
            return f"{outcome}, and delivered to {group}"
        if outcome is Outcome.DELIVERED and group and not call.times_delivered(group):
            return f"is said to be delivered to {group}"
    return None


def _wrong_request(call: Call) -> str | None:
    if (request := call.request) is None:
        return None
    if len(call.takers) > 1:
        return f"was handled {len(call.takers)} times"
    if request.outcome is not None and request.outcome.refused and call.takers:
        return f"{request.outcome}, and delivered"
    if request.outcome is Outcome.DELIVERED and not call.takers:
        return f"{request.client} is said to have it"
    if request.reply and payload_of(request.reply) != REPLY_PREFIX + call.message.payload:
        return f"answered {payload_of(request.reply)!r}"
    return None
