"""An owner's view of its jobs: their queues, the workers of each, and the nodes that have them.

Waiting jobs stand in *lanes*, so that a job which a worker may not take never blocks that worker:

    `JobQueue.lanes`     the jobs without a key, by the members that they exclude
    `Worker.keyed`       the jobs whose key belongs to that worker
    `JobQueue.unowned`   the jobs with a key, while no worker is listed for it
    `JobQueue.suspects`  the jobs that have failed twice, and run alone

The requests that wait for a member with a prefetch have a queue too, whose group is `NO_GROUP`.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from heapq import heapify, heappop, heappush
from math import inf
from typing import Protocol

from msgspec.structs import astuple

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.delivery.buffers.batch import ROW_BYTES, OpenBatch
from crdtpubsub._protocol.delivery.jobs.job import Job
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import GroupMember
from crdtpubsub._protocol.engine.messaging.routes import Route, Router
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import JOB, Credit, QueueName
from crdtpubsub._util.rendezvous import Rendezvous
from crdtpubsub.names import NodeId


class Caller(Protocol):
    """Waits until a worker has a confirmed job, or until a member is free for a request."""

    deadline: float
    refused_by: set[GroupMember]

    def on_settled(self, outcome: Outcome, node_id: NodeId) -> None:
        """End the wait. After a refusal, no worker gets the job."""

    def on_member_free(self, member: GroupMember, since: float) -> None:
        """Send the request, which was made at `since`."""


class OwnedJob(Job, eq=False, gc=True):
    after: tuple[Delta, ...] = ()  # the membership changes of its token
    caller: Caller | None = None
    rank: float = inf  # waiting jobs leave in the order of rank and id
    worker: Worker | None = None  # while it is lent
    lane: Lane | None = None  # while it waits
    retry_at: float = inf  # while it is delayed
    keeper: Partner | None = None
    former_owner: NodeId | None = None  # it was lost, but may return and still own the job
    is_reclaimed: bool = False  # its adopter was told to give up ownership, so this node keeps it

    @classmethod
    def of(cls, job: Job) -> OwnedJob:
        return cls(*astuple(job))

    def __lt__(self, other: OwnedJob) -> bool:
        """A lane's heap compares a job with its earlier copy, if this node has owned it before."""
        return False


class Lane:
    """Waiting jobs, the oldest first."""

    __slots__ = ("_heap", "count")

    def __init__(self) -> None:
        self.count = 0
        self._heap: list[tuple[float, int, OwnedJob]] = []  # also has jobs that have left the lane

    def add(self, job: OwnedJob) -> None:
        heappush(self._heap, (job.rank, job.id, job))
        self.count += 1
        job.lane = self

    def remove(self, job: OwnedJob) -> None:
        job.lane = None
        self.count -= 1
        heap = self._heap
        while heap and heap[0][-1].lane is not self:
            heappop(heap)
        if len(heap) > 2 * self.count:
            self._heap = [(x.rank, x.id, x) for x in self.jobs()]
            heapify(self._heap)

    @property
    def first(self) -> OwnedJob:
        _, _, job = self._heap[0]
        return job

    def jobs(self) -> list[OwnedJob]:
        return [*{job: None for _, _, job in self._heap if job.lane is self}]


class Asked(Enum):
    """The demand that stands at a worker's node."""

    NOTHING = auto()
    IF_IDLE = auto()
    FOR_ROOM = auto()


class Worker:
    """A member of the group that is listed, or that still has loans."""

    def __init__(self, queue: JobQueue, member: GroupMember, partner: Partner) -> None:
        self.queue = queue
        self.member = member
        self.client, self.node = member
        self.partner = partner
        self.seq = 0  # of its membership; 0 while it is not listed
        self.has_prefetch = False
        self.keyed = Lane()

        self.loans: OrderedDict[int, OwnedJob] = OrderedDict()  # in the order of their sending
        self.started: dict[int, float] = {}  # the loans that are known to run, and since when
        self.trial: OwnedJob | None = None  # a suspect, beside which it gets no other job

        self.asked = Asked.NOTHING
        # A credit answers a demand, and so covers the loans before it.
        self.last_loan_when_asked = 0
        self.credit: Credit | None = None  # until this node answers it
        self.awaits_recall_until = -inf  # that answer waits for the jobs of another worker
        self.is_recalled = False  # it has yet to answer a recall
        self.recalled_for: Worker | None = None
        self.recalled_ids: tuple[int, ...] = ()  # of the last recall
        self.spared_until = -inf  # none of its unread jobs could move

        # For `Publisher.append`, which lends further jobs while `batch` is the open batch.
        scope, channel, group = queue.name
        self.batch: OpenBatch | None = None
        self.receivers = frozenset((self.node,))
        self.envelope = envelope_of(JOB, scope, channel, self.client, group)
        self.named_envelope = envelope_of(JOB, scope, channel, self.client, group, is_named=True)
        self.row_bytes = ROW_BYTES + len(self.envelope.packed)
        self.receipt = Receipt(1, {self.node: Outcome.QUEUED}, groups={group: Outcome.QUEUED})

    @property
    def is_listed(self) -> bool:
        return self.seq != 0

    @property
    def load(self) -> int:
        """A job that is reported as started runs for long, and so counts twice."""
        return len(self.loans) + len(self.started)

    @property
    def unread(self) -> int:
        """The number of loans that are not known to run."""
        return len(self.loans) - len(self.started)

    @property
    def last_loan(self) -> int:
        return next(reversed(self.loans), 0)

    def forget_loan(self, job: OwnedJob) -> None:
        job.worker = None
        self.loans.pop(job.id, None)
        self.started.pop(job.id, None)
        if self.trial is job:
            self.trial = None


class JobQueue:
    def __init__(self, name: QueueName, turn: int) -> None:
        self.name = name
        self.count = 0
        self.size_bytes = 0  # with `JOB_BYTES` for each job
        self.waiting = 0  # the jobs in all lanes
        self.lanes: dict[frozenset[GroupMember], Lane] = {}
        self.unowned = Lane()
        self.suspects = Lane()
        self.emptying: Worker | None = None  # it gets no jobs, so that a suspect can run alone
        self.unprotected: OrderedDict[int, OwnedJob] = OrderedDict()  # no other node has these
        self.keeper: Partner | None = None
        self.rank_by_origin: dict[str, float] = {}  # of adopted jobs

        # What `JobTable._refresh` derives from the channel's route.
        self.route: Route | None = None
        self.router: Router | None = None  # None while the scope is closed
        self.workers: dict[GroupMember, Worker] = {}
        self.listed: list[Worker] = []
        self.without_prefetch: list[Worker] = []
        self.departed: list[Worker] = []  # they have left, and may have unread jobs
        self.has_hidden = False
        self.served_since = inf  # since then, a listed worker has had a link
        self.unserved_since = inf  # since then, it has had no worker, not even a hidden one
        self.keys: tuple[tuple[GroupMember, ...], Rendezvous] | None = None

        self.turn = turn  # of round robin
        self.batch: OpenBatch | None = None  # the last one that got a job
        self.checked: dict[NodeId, OpenBatch] = {}  # that batch may take more jobs for that node
        self.to_ask: dict[Worker, None] = {}  # they have an unanswered credit, or new keyed jobs
        self.not_asked_for_room: dict[Worker, None] = {}  # in turn
        self.not_asked: dict[Worker, None] = {}
        self.new_jobs = 0  # they wait, and have caused no demand yet
        self.asks_all_at = inf
        self.behind: dict[Worker, None] = {}  # these have unread jobs that they will not reach soon
        self.has_had_keyless = False  # until then, no job could move to an idle worker
        self.compare_at = -inf
        self.follow_at = -inf
        self.lends_at = -inf  # until then, other nodes may report its waiting jobs as finished
        self.review_at = inf

    @property
    def has_workers(self) -> bool:
        return bool(self.listed) or self.has_hidden

    def has_job_in(self, batch: OpenBatch | None) -> bool:
        return batch is not None and batch is self.batch

    def worker_by_key(self, job: Job) -> Worker | None:
        """Return the only worker that may run a job; None if it has no key, or no such worker."""
        return self._worker_of_key(job.key_digest, job.excluded) if job.key_digest else None

    def _worker_of_key(self, digest: bytes, excluded: Iterable[GroupMember] = ()) -> Worker | None:
        if self.keys is None:
            if self.router is None:
                return None
            self.keys = self.router.key_table(self.name.channel, self.name.group)
        members, table = self.keys
        index = table.owner_of_digest(digest, excluded)
        return None if index is None else self.workers.get(members[index])

    def next_in_batch(self, batch: OpenBatch, key_digest: bytes) -> Worker | None:
        """Choose the worker of a job in a burst, if it may get one without the lock."""
        workers = self.without_prefetch
        if key_digest:
            worker = None if self.keys is None else self._worker_of_key(key_digest)
        else:
            worker = workers[self.turn % len(workers)] if workers and not self.lanes else None
        if worker is None:
            return None
        if worker.batch is not batch:
            # The batch is sealed before any of this changes.
            is_held_back = worker.keyed.count or worker.trial is not None or worker is self.emptying
            if is_held_back or self.checked.get(worker.node) is not batch:
                return None
            for envelope in (worker.envelope, worker.named_envelope):
                batch.borrowers[worker.receivers, envelope.packed] = worker
            worker.batch = batch
        self.turn += 1
        return worker

    def lanes_of(self, worker: Worker) -> list[Lane]:
        """Return the lanes whose jobs a worker may take."""
        if not worker.is_listed or worker.trial is not None or worker is self.emptying:
            return []
        lanes = [lane for excluded, lane in self.lanes.items() if worker.member not in excluded]
        return [*lanes, worker.keyed] if worker.keyed.count else lanes

    def first_for(self, worker: Worker) -> OwnedJob | None:
        return first_in(self.lanes_of(worker))

    def take_from_lane(self, job: OwnedJob) -> None:
        lane = job.lane
        assert lane is not None
        lane.remove(job)
        self.waiting -= 1
        if not lane.count and self.lanes.get(job.excluded) is lane:
            del self.lanes[job.excluded]

    def waiting_jobs(self) -> list[OwnedJob]:
        keyed = [worker.keyed for worker in self.workers.values()]
        lanes = [*self.lanes.values(), *keyed, self.unowned, self.suspects]
        return sorted([job for lane in lanes for job in lane.jobs()], key=_order)

    def note_if_departed(self, worker: Worker) -> None:
        if not worker.is_listed and worker not in self.departed:
            self.departed.append(worker)

    def forget_former_workers(self) -> None:
        for worker in [
            x for x in self.workers.values() if not (x.is_listed or x.loans or x.credit)
        ]:
            del self.workers[worker.member]
            self.behind.pop(worker, None)
            worker.partner.workers.pop(worker, None)
        self.departed = [worker for worker in self.departed if worker.loans]

    def set_asked(self, worker: Worker, asked: Asked) -> None:
        worker.asked = asked
        self.not_asked.pop(worker, None)
        self.not_asked_for_room.pop(worker, None)
        if worker.is_listed and asked is not Asked.FOR_ROOM:
            self.not_asked_for_room[worker] = None
            if asked is Asked.NOTHING:
                self.not_asked[worker] = None


def first_in(lanes: list[Lane]) -> OwnedJob | None:
    if not lanes:
        return None
    if len(lanes) == 1 and lanes[0].count:
        return lanes[0].first
    return min([lane.first for lane in lanes if lane.count], key=_order, default=None)


def _order(job: OwnedJob) -> tuple[float, int]:
    return job.rank, job.id


@dataclass(eq=False, repr=False, slots=True)
class Shipment:
    """The jobs that were sent to a node between two `Sync` records."""

    id: int
    oldest_since: float = inf  # of those that no other node has
    backup_bytes: int = 0
    has_drops: bool = False
    dropped: tuple[int, ...] = ()  # the backups that its `Sync` has named
    with_keeper: list[OwnedJob] = field(default_factory=list)
    """The loans whose backups can be dropped once this shipment is confirmed."""


class Partner:
    """A node that this one exchanges jobs with. That may be this node itself."""

    def __init__(self, node_id: NodeId) -> None:
        self.node = node_id
        self.workers: dict[Worker, None] = {}
        self.backups: dict[int, OwnedJob] = {}  # of this node's jobs
        self.to_drop: dict[int, None] = {}  # the next `Sync` names these backups
        self.shipment = Shipment(id=1)
        self.unconfirmed: deque[Shipment] = deque()
        self.asked_at = inf  # since then, it has not answered
        self.refuses_until = -inf  # it keeps no further backups
        self.is_closing = False
        self.is_away = False  # for `resume_s` or longer, so its loans need backups
        self.is_outdated = False  # until its `Resync`, it may lend jobs that others have adopted
        self.resync_at = inf

    @property
    def oldest_unconfirmed(self) -> float:
        return min([x.oldest_since for x in (self.shipment, *self.unconfirmed)])

    @property
    def needs_sync(self) -> bool:
        shipment = self.shipment
        return bool(self.to_drop or shipment.with_keeper or shipment.backup_bytes)

    @property
    def may_have_outdated_backups(self) -> bool:
        return bool(self.to_drop) or any(x.has_drops for x in self.unconfirmed)

    @property
    def possible_backups(self) -> list[int]:
        """The ids of its backups, including those that it has not confirmed to have dropped."""
        return [*self.backups, *self.to_drop, *[x for s in self.unconfirmed for x in s.dropped]]

    def forget_shipments(self) -> None:
        self.shipment = Shipment(self.shipment.id)
        self.unconfirmed.clear()
        self.to_drop.clear()

    def on_answered(self, now: float) -> None:
        self.asked_at = now if self.unconfirmed else inf
