"""The jobs that wait at their publisher for one pool of workers, in call order."""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from math import inf
from operator import attrgetter
from typing import Protocol

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.delivery.buffers.batch import headers_bytes
from crdtpubsub._protocol.delivery.buffers.budget import ENTRY_BYTES, Budget
from crdtpubsub._protocol.delivery.buffers.entry import Rank
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.prefetch.signals import PoolName
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import GroupMember
from crdtpubsub.names import NodeId


class WaitingCaller(Protocol):
    """The caller of a confirmed job or of a request."""

    deadline: float

    def send_to(self, member: GroupMember, job: WaitingJob, *, ignores_prefetch: bool) -> None:
        """Send the job, which has left its pool."""

    def on_withdrawn(self, outcome: Outcome) -> None:
        """End the call: no worker gets the job."""


@dataclass(eq=False, repr=False, slots=True)
class WaitingJob:
    """A job or a request that has no worker yet."""

    message: Outgoing
    group: str
    rank: Rank
    excluded: frozenset[GroupMember]
    after: tuple[Delta, ...] = ()  # the membership changes of its token
    caller: WaitingCaller | None = None  # None for an unconfirmed job
    returned_by: tuple[NodeId, ...] = ()  # the nodes where its worker had closed

    @property
    def pool(self) -> PoolName:
        return PoolName(self.message.scope, self.message.channel, self.group)

    @property
    def since(self) -> float:
        since, _, _ = self.rank
        return since

    @property
    def size_bytes(self) -> int:
        return len(self.message.payload) + headers_bytes(self.message.headers) + ENTRY_BYTES

    @property
    def deadline(self) -> float:
        """When the job expires, or its caller stops waiting."""
        max_age_ms = self.message.max_age_ms
        expires_at = self.since + max_age_ms / 1000 if max_age_ms else inf
        return expires_at if self.caller is None else min(expires_at, self.caller.deadline)


class Pool:
    """The waiting jobs of a pool, and what their publisher has asked of its workers."""

    def __init__(self, name: PoolName, budget: Budget, last_node: NodeId) -> None:
        self.name = name
        self.jobs: deque[WaitingJob] = deque()
        self.bytes = 0
        self.last_node = last_node  # of a worker; a report of a loss names it
        self.deadline = inf  # a lower bound of the jobs' deadlines
        self.unserved_since = inf  # since then, no worker is listed for the first job
        self._budget = budget

        # The nodes that have a demand, with the clients that it skips. None: it must be repeated.
        self.asked: dict[NodeId, frozenset[str] | None] = {}
        self.asks_all_at = inf  # until then, only as many nodes are asked as jobs wait
        self.hands_over_at = inf  # during a flush: until then, free workers may offer places
        # All nodes have a demand for a job that excludes these members. None: some have none.
        self.all_asked_without: frozenset[GroupMember] | None = None

    # ---------------------------------------------------------------- the jobs

    def has_room(self, job: WaitingJob, bytes_max: int) -> bool:
        """As in an outbox, one job may exceed the limit, and the shared budget may lower it."""
        budget = self._budget
        if not self.jobs:
            return budget.bytes <= budget.bytes_max
        return self.bytes <= bytes_max and self.bytes + job.size_bytes <= budget.share_bytes

    def add(self, job: WaitingJob) -> None:
        self.deadline = min(self.deadline, job.deadline)
        if self.jobs and job.rank < self.jobs[-1].rank:  # it was returned
            insort(self.jobs, job, key=attrgetter("rank"))
        else:
            self.jobs.append(job)
        self._count(job.size_bytes)

    def remove(self, job: WaitingJob) -> None:
        self.jobs.remove(job)
        self._count(-job.size_bytes)

    def remove_all(self, jobs: Collection[WaitingJob]) -> None:
        """Remove jobs that all wait here. That is quick for the first ones."""
        leaving = {*jobs}
        while leaving and self.jobs[0] in leaving:
            leaving.remove(self.jobs.popleft())
        if leaving:
            self.jobs = deque([job for job in self.jobs if job not in leaving])
        self._count(-_size_bytes(jobs))

    def take_all(self, is_due: Callable[[WaitingJob], object]) -> list[WaitingJob]:
        due: list[WaitingJob] = []
        staying: deque[WaitingJob] = deque()
        for job in self.jobs:
            (due if is_due(job) else staying).append(job)
        self.deadline = min([job.deadline for job in staying], default=inf)
        self.jobs = staying
        self._count(-_size_bytes(due))
        return due

    def _count(self, size_bytes: int) -> None:
        self.bytes += size_bytes
        self._budget.add_waiting(size_bytes)

    def recount(self) -> None:
        """Repair the size after an interrupt. The caller resets the budget first."""
        self.bytes = 0
        self._count(_size_bytes(self.jobs))

    def on_served(self, *, has_worker: bool, now: float) -> None:
        self.unserved_since = inf if has_worker else min(self.unserved_since, now)

    # ---------------------------------------------------------------- the workers

    def on_worker_seen(self, member: GroupMember) -> None:
        _, self.last_node = member

    def on_workers_changed(self) -> None:
        self.all_asked_without = None

    # ---------------------------------------------------------------- the demands

    def on_asked(self, node_id: NodeId, skipped: frozenset[str]) -> None:
        if self.asked.get(node_id) != skipped:
            self.all_asked_without = None
        self.asked[node_id] = skipped

    def on_all_asked(self, excluded: frozenset[GroupMember]) -> None:
        self.all_asked_without = excluded

    def on_demand_ended(self, node_id: NodeId) -> None:
        self.asked.pop(node_id, None)
        self.all_asked_without = None

    def repeat_demand(self, node_id: NodeId) -> None:
        self.asked[node_id] = None
        self.all_asked_without = None

    def ask_all_by(self, at: float) -> None:
        self.asks_all_at = min(self.asks_all_at, at)

    def hand_over_by(self, at: float) -> None:
        self.asks_all_at = -inf
        self.hands_over_at = min(self.hands_over_at, at)

    def on_flush_ended(self) -> None:
        self.hands_over_at = inf

    def on_idle(self) -> None:
        self.hands_over_at = inf
        self.asks_all_at = inf
        self.deadline = inf
        self.unserved_since = inf
        self.all_asked_without = None


def _size_bytes(jobs: Iterable[WaitingJob]) -> int:
    return sum([job.size_bytes for job in jobs])
