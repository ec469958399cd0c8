"""The jobs that this node owns, and their changes of state. Nothing here sends a record.

The rule: `jobs` and the fields of each job are the truth. All else is an index, which `rebuild`
restores after an interrupt.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import blake2b
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.buffers.batch import OpenBatch, Receivers
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.jobs.driver import JobDriver
from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, size_of
from crdtpubsub._protocol.delivery.jobs.post import Post
from crdtpubsub._protocol.delivery.jobs.queue import (
    Asked,
    JobQueue,
    Lane,
    OwnedJob,
    Partner,
    Worker,
)
from crdtpubsub._protocol.engine.effects import Report
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import GroupMember
from crdtpubsub._protocol.wire.messages import JOB, QueueName, Row
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.names import NodeId

FAILURES_MAX: Final = 3
"""A job is given up after this many failures. The run before the last one is delayed."""
RETRY_DELAY_S: Final = 30.0

BACKUP_AFTER_S: Final = 0.05
"""A job gets a backup after this time. Most are finished or lent to another node by then."""

SCAN_PAUSE_S: Final = 5e-6
"""A check of the deadlines visits all jobs that have one, so the next waits this long for each."""

QUEUES_MAX: Final = 4096
"""Beyond this many queues, the older empty ones are deleted. A job creates them again."""
ORIGINS_MAX: Final = 4096


class JobTable:
    def __init__(self, engine: Engine, sender: Sender, driver: JobDriver, post: Post) -> None:
        # Ids begin at a random number of 62 bits, so those of two nodes practically never overlap.
        first_id = int.from_bytes(blake2b(engine.me.encode(), digest_size=8).digest()) >> 2
        self.next_id = count(first_id).__next__
        self.jobs: dict[int, OwnedJob] = {}
        self.queues: dict[QueueName, JobQueue] = {}
        self.published_bytes = 0  # of the jobs that this node has published
        self.adopted_bytes = 0
        self.to_review: dict[JobQueue, None] = {}
        self.to_protect: dict[JobQueue, None] = {}  # those with unprotected jobs
        self.backups_due_at = inf
        self.on_served: Callable[[JobQueue], object] = lambda _queue: None
        """Called when a worker of a queue has a link, after a time in which none had."""
        self._engine = engine
        self._sender = sender
        self._driver = driver
        self._post = post
        self._me = engine.me
        self._by_channel: dict[tuple[str, str], dict[str, JobQueue]] = {}
        self._prune_above = QUEUES_MAX
        self._reviews: list[tuple[float, QueueName]] = []  # a heap
        self._timed: dict[OwnedJob, None] = {}  # delayed, with a caller, or able to expire here
        self._check_at = inf  # a lower bound of those times
        self._scan_at = -inf

    # ---------------------------------------------------------------- queues

    def queue(self, name: QueueName) -> JobQueue:
        """Return a queue, whose workers are up to date."""
        if (queue := self.queues.get(name)) is None:
            if len(self.queues) >= self._prune_above:
                self._prune()
            # The turn is random, or all one-shot publishers would choose the same worker.
            queue = JobQueue(name, turn=int(self._engine.cluster.rng.random() * 2**20))
            self._by_channel.setdefault((name.scope, name.channel), {})[name.group] = queue
            self.queues[name] = queue
        if queue.route is None:
            self._refresh(queue)
        return queue

    def queues_of(self, scope: str, channel: str) -> list[JobQueue]:
        return [*self._by_channel.get((scope, channel), {}).values()]

    def _prune(self) -> None:
        self._sender.seal()
        empty = [x for x in self.queues.values() if not x.count]
        for queue in empty[: -QUEUES_MAX // 2]:
            scope, channel, group = queue.name
            del self.queues[queue.name]
            self.to_review.pop(queue, None)
            for worker in queue.workers.values():
                worker.partner.workers.pop(worker, None)
            del self._by_channel[scope, channel][group]
            if not self._by_channel[scope, channel]:
                del self._by_channel[scope, channel]
            if queue.router is not None:  # its cached `Target` refers to the queue
                queue.router.drop_routes_of([channel])
        self._prune_above = max(QUEUES_MAX, 2 * len(self.queues))

    def _on_route_dropped(self, scope: str, channel: str) -> None:
        for queue in self.queues_of(scope, channel):
            queue.route = None
            if queue.count or queue.has_job_in(self._sender.open_batch):
                self.review_at(queue, self._post.clock())

    def _refresh(self, queue: JobQueue) -> None:
        self._sender.seal()  # its rows name the present workers
        scope, channel, group = queue.name
        state = self._engine.replication.scopes.get(scope)
        queue.router = None if state is None else state.router
        queue.keys = None
        queue.checked.clear()
        members: Sequence[GroupMember] = ()
        route = None
        if state is not None:
            route = state.router.route(channel)
            route.on_dropped = partial(self._on_route_dropped, scope, channel)
            members = state.router.workers(channel, group)
        was_listed = queue.listed
        queue.listed = [self.worker(queue, member) for member in members]
        for worker in {*was_listed}.difference(queue.listed):
            worker.seq = 0
            queue.set_asked(worker, Asked.NOTHING)
        for worker in queue.listed:
            assert state is not None
            worker.has_prefetch = worker.client in state.members.prefetching(worker.node, channel)
            seq = state.members.clients(worker.node, channel).get(worker.client, -1)
            if seq != worker.seq:  # its node forgets the demands for a client that closes
                worker.seq = seq
                queue.set_asked(worker, Asked.NOTHING)
        queue.without_prefetch = [worker for worker in queue.listed if not worker.has_prefetch]
        queue.departed = [x for x in queue.workers.values() if x.loans and not x.is_listed]
        queue.has_hidden = route is not None and group in dict(route.hidden)
        now = self._engine.cluster.clock.now
        is_served = any(self._post.is_linked(worker.node) for worker in queue.listed)
        if is_served and queue.served_since == inf:
            self.on_served(queue)
        queue.served_since = min(queue.served_since, now) if is_served else inf
        queue.unserved_since = inf if queue.has_workers else min(queue.unserved_since, now)
        if queue.listed != was_listed:
            self._redistribute_keys(queue)
        queue.route = route

    def _redistribute_keys(self, queue: JobQueue) -> None:
        for lane in [queue.unowned, *[worker.keyed for worker in queue.workers.values()]]:
            for job in lane.jobs():
                self.wait(job)
        queue.forget_former_workers()

    def worker(self, queue: JobQueue, member: GroupMember) -> Worker:
        _, node_id = member
        partner = self._post.partner(node_id)
        worker = queue.workers.get(member)
        if worker is None or worker.partner is not partner:
            worker = queue.workers[member] = Worker(queue, member, partner)
            partner.workers[worker] = None
        return worker

    def review_at(self, queue: JobQueue, at: float) -> None:
        if at < queue.review_at:
            heappush(self._reviews, (at, queue.name))
            queue.review_at = at
            self._engine.set_alarm(at)

    # ---------------------------------------------------------------- the states of a job

    def add(self, queue: JobQueue, job: OwnedJob) -> None:
        """Own a job. The caller then lends it, or lets it wait."""
        if job.origin != self._me:
            # The jobs of one publisher share a rank. Their ages are too inexact for an order.
            job.rank = queue.rank_by_origin.get(job.origin, job.since)
            put_bounded(queue.rank_by_origin, job.origin, job.rank, ORIGINS_MAX)
        if not (job.key_digest or queue.has_had_keyless):
            self._on_first_keyless(queue)
        self.jobs[job.id] = job
        self._count_job(queue, job, 1)
        if job.caller is not None:
            self._check_by(job, job.caller.deadline)

    def _on_first_keyless(self, queue: JobQueue) -> None:
        queue.has_had_keyless = True
        if queue.behind:
            self.review_at(queue, self._post.clock())

    def _count_job(self, queue: JobQueue, job: OwnedJob, sign: int) -> None:
        self._count(queue, sign, sign * job.size_bytes, is_adopted=job.origin != self._me)

    def _count(self, queue: JobQueue, jobs: int, size_bytes: int, *, is_adopted: bool) -> None:
        size_bytes += jobs * JOB_BYTES
        queue.count += jobs
        queue.size_bytes += size_bytes
        if is_adopted:
            self.adopted_bytes += size_bytes
        elif queue.name.group:
            self.published_bytes += size_bytes

    def on_sealed(self, batch: OpenBatch, items: Iterable[tuple[Receivers, Row]]) -> None:
        """Own the jobs that `Publisher.append` has lent without the lock."""
        jobs = self.jobs
        me = self._me
        now = self._post.clock()
        borrowers: dict[tuple[Receivers, bytes], Worker] = batch.borrowers
        added_sizes: dict[JobQueue, list[int]] = defaultdict(list)
        for receivers, (to, payload, headers, job_id, key_digest) in items:
            if to.kind != JOB:
                continue
            worker = borrowers[receivers, to.packed]
            if job_id in jobs:
                worker.loans[job_id] = worker.loans.pop(job_id, jobs[job_id])  # restores the order
                continue
            queue = worker.queue
            if not (queue.has_had_keyless or key_digest):
                self._on_first_keyless(queue)
            size = size_of(payload, headers) if headers else len(payload)
            job = OwnedJob(
                job_id, payload, headers, key_digest, size, now, me, queue.name, to.is_named
            )
            job.worker = worker
            jobs[job_id] = worker.loans[job_id] = job
            added_sizes[queue].append(size)
        for queue, sizes in added_sizes.items():
            self._count(queue, len(sizes), sum(sizes), is_adopted=False)
            self._engine.counters["jobs_lent"] += len(sizes)
            self._engine.counters["jobs_sent"] += len(sizes)

    def lend(self, job: OwnedJob, worker: Worker) -> None:
        queue = worker.queue
        if job.lane is not None or job.worker is not None:
            self._unplace(queue, job)
        job.worker = worker
        worker.loans[job.id] = job
        if job.failures >= FAILURES_MAX - 1:
            worker.trial = job
        partner = worker.partner
        if job.keeper is partner:  # the loan replaces that backup
            self.set_keeper(job, None)
        partner.to_drop.pop(job.id, None)
        self._engine.counters["jobs_lent"] += 1
        if worker.node != self._me and job.caller is None:
            self._engine.counters["jobs_sent"] += 1
        if worker.node == self._me:
            self.protect(job)
        elif job.keeper is None:
            queue.unprotected.pop(job.id, None)
            partner.shipment.oldest_since = min(partner.shipment.oldest_since, job.since)
        else:
            partner.shipment.with_keeper.append(job)
            self.schedule_backups()

    def wait(self, job: OwnedJob) -> None:
        queue = self.queues[job.queue]
        self._sender.seal()  # `Publisher.append` must lend no job past this one
        self._unplace(queue, job)
        self.to_review[queue] = None
        self.put_in_lane(queue, job)

    def put_in_lane(self, queue: JobQueue, job: OwnedJob) -> None:
        """Let a job wait that is neither lent nor waiting. This causes no review."""
        if job.failures >= FAILURES_MAX - 1:
            queue.suspects.add(job)
        elif not job.key_digest:
            if job.excluded not in queue.lanes:
                queue.lanes[job.excluded] = Lane()
            queue.lanes[job.excluded].add(job)
            queue.new_jobs += 1
        elif (worker := queue.worker_by_key(job)) is not None:
            worker.keyed.add(job)
            queue.to_ask[worker] = None
        else:
            queue.unowned.add(job)
        queue.waiting += 1
        self.protect(job)
        if job.max_age_ms:
            self._check_by(job, job.expires_at)

    def retry(self, job: OwnedJob) -> None:
        """Let a job wait, delay it, or give it up, as its failures require."""
        if job.failures >= FAILURES_MAX:
            self.give_up([job], "jobs_failed")
        elif job.failures == FAILURES_MAX - 1:
            self._unplace(self.queues[job.queue], job)
            job.retry_at = self._post.clock() + RETRY_DELAY_S
            self.protect(job)
            self._check_by(job, job.retry_at)
        else:
            self.wait(job)

    def _unplace(self, queue: JobQueue, job: OwnedJob) -> None:
        job.retry_at = inf
        if job.worker is not None:
            if job.worker.trial is job:  # it can take other jobs again
                queue.to_ask[job.worker] = None
                self.to_review[queue] = None
            job.worker.forget_loan(job)
        elif job.lane is not None:
            queue.take_from_lane(job)

    def remove(self, jobs: Iterable[OwnedJob]) -> None:
        saved = []
        for job in jobs:
            if self.jobs.pop(job.id, None) is None:
                continue
            queue = self.queues[job.queue]
            self._unplace(queue, job)
            self._count_job(queue, job, -1)
            self.set_keeper(job, None)
            queue.unprotected.pop(job.id, None)
            self._timed.pop(job, None)
            if job.is_saved:
                saved.append(job)
        if saved:
            self._driver.forget_saved(saved)

    def finish(self, worker: Worker, finished: Sequence[OwnedJob]) -> list[int]:
        """Remove the usual finished loans, at half the cost of `remove`; return the other ids."""
        queue = worker.queue
        if worker.started or worker.trial is not None or self._timed:
            return [job.id for job in finished]
        jobs = self.jobs
        loans = worker.loans
        unprotected = queue.unprotected
        me = self._me
        others = []
        size_bytes = 0
        for job in finished:
            job_id = job.id
            if job.worker is not worker or job.origin is not me or job.is_saved:
                others.append(job_id)
                continue
            if job.keeper is not None:
                self.set_keeper(job, None)
            if unprotected:
                unprotected.pop(job_id, None)
            del jobs[job_id], loans[job_id]
            job.worker = None
            size_bytes += job.size_bytes
        self._count(queue, len(others) - len(finished), -size_bytes, is_adopted=False)
        return others

    def give_up(self, jobs: Sequence[OwnedJob], cause: str) -> None:
        """Report jobs of one queue as lost, and have them saved. `cause` names the error."""
        lost = [job for job in jobs if not self.withdraw(job, Outcome.REFUSED_NOBODY)]
        if lost:
            self._engine.counters["jobs_given_up"] += len(lost)
            self._driver.report(Report("lost_given_up", self._me, len(lost)))
            self._driver.report(Report(cause, describe_queue(lost[0].queue), len(lost)))
            self._driver.save_given_up(lost, cause)
            self.remove(lost)

    # ---------------------------------------------------------------- callers

    def confirmed_jobs(self) -> list[OwnedJob]:
        """Return the jobs of queue groups whose callers still wait."""
        return [job for job in self._timed if job.caller is not None and job.queue.group]

    def settle(self, job: OwnedJob, outcome: Outcome) -> None:
        """End the wait of a job's caller, if it has one."""
        if (caller := job.caller) is None:
            return
        caller.on_settled(outcome, self.node_for(job))
        job.caller = None
        self.protect(job)
        if job.retry_at == inf and not (job.max_age_ms and job.lane):
            self._timed.pop(job, None)

    def node_for(self, job: OwnedJob) -> NodeId:
        """Return the node that has a job, or else that of a possible worker, even if hidden."""
        if job.worker is not None:
            return job.worker.node
        queue = self.queues[job.queue]
        if (worker := queue.worker_by_key(job)) is not None:
            return worker.node
        hidden = () if queue.route is None else dict(queue.route.hidden).get(job.queue.group, ())
        members = [*[x.member for x in queue.listed], *hidden]
        return next((member[1] for member in members if member not in job.excluded), self._me)

    def withdraw(self, job: OwnedJob, refusal: Outcome | None = None) -> bool:
        """End the wait of a caller. Remove its job and return True if no worker can have it."""
        if job.caller is None:
            return False
        if job.worker is not None or job.redelivered:
            self.settle(job, Outcome.UNKNOWN)
            return False
        self.settle(job, refusal or self._refusal_of(job))
        self.remove([job])
        return True

    def _refusal_of(self, job: OwnedJob) -> Outcome:
        queue = self.queue(job.queue)
        worker = queue.worker_by_key(job)
        if worker is not None and not self._post.is_linked(worker.node):
            return Outcome.REFUSED_NO_LINK
        if queue.served_since < inf:
            return Outcome.REFUSED_FULL
        return Outcome.REFUSED_NO_LINK if queue.has_workers else Outcome.REFUSED_NOBODY

    # ---------------------------------------------------------------- backups

    def protect(self, job: OwnedJob) -> None:
        """Note that a job needs a backup, unless another node has it.

        It gets none while its caller waits: a keeper might run it although it was withdrawn.
        """
        worker = job.worker
        is_lent_out = worker is not None and worker.node != self._me and not worker.partner.is_away
        if job.keeper is None and job.caller is None and not is_lent_out and job.queue.group:
            queue = self.queues[job.queue]
            queue.unprotected[job.id] = job
            self.to_protect[queue] = None
            self.schedule_backups()

    def set_keeper(self, job: OwnedJob, keeper: Partner | None) -> None:
        if (old := job.keeper) is not None:
            old.backups.pop(job.id, None)
            old.to_drop[job.id] = None
            self.schedule_backups()
        job.keeper = keeper
        if keeper is not None:
            keeper.to_drop.pop(job.id, None)
            keeper.backups[job.id] = job
            self.queues[job.queue].unprotected.pop(job.id, None)

    def schedule_backups(self, after_s: float = BACKUP_AFTER_S) -> None:
        at = self._post.clock() + after_s
        if at < self.backups_due_at:
            self._engine.set_alarm(at)
            self.backups_due_at = at

    # ---------------------------------------------------------------- time

    def _check_by(self, job: OwnedJob, at: float) -> None:
        self._timed[job] = None
        if at < self._check_at:
            self._check_at = at
            self._engine.set_alarm(at)

    def tick(self, now: float) -> None:
        while self._reviews and self._reviews[0][0] <= now:
            at, name = heappop(self._reviews)
            if (queue := self.queues.get(name)) is not None and queue.review_at == at:
                queue.review_at = inf
                self.to_review[queue] = None
        if now >= max(self._check_at, self._scan_at):
            self._check_at = inf
            for job in [*self._timed]:
                self._check_times(job, now)
            self._scan_at = now + SCAN_PAUSE_S * len(self._timed)
        self._engine.set_alarm(max(self._check_at, self._scan_at))
        self._engine.set_alarm(self._reviews[0][0] if self._reviews else inf)

    def _check_times(self, job: OwnedJob, now: float) -> None:
        deadline = inf if job.caller is None else job.caller.deadline
        expires_at = job.expires_at if job.worker is None else inf  # a borrower has its own check
        next_at = min(deadline, expires_at, job.retry_at)
        if now < next_at < inf:
            self._check_at = min(self._check_at, next_at)
            return
        self._timed.pop(job, None)
        if now >= expires_at:
            self.expire(job)
        elif now >= deadline and self.withdraw(job):
            pass
        elif next_at < inf:
            if now >= job.retry_at:
                self.wait(job)
            self._check_by(job, min(job.retry_at, expires_at, inf if now >= deadline else deadline))

    def expire(self, job: OwnedJob) -> None:
        if not self.withdraw(job):
            self._engine.counters["expired"] += 1
            self._driver.report(Report("jobs_expired", f"channel {job.queue.channel!r}"))
            self.remove([job])

    def rebuild(self) -> None:
        self._sender.seal()
        self.published_bytes = self.adopted_bytes = 0
        for queue in self.queues.values():
            queue.count = queue.size_bytes = queue.waiting = 0
            queue.route = None
            queue.review_at = inf
            queue.lanes = {}
            queue.unowned = Lane()
            queue.suspects = Lane()
            queue.unprotected.clear()
            for worker in queue.workers.values():
                worker.keyed = Lane()
                for job in [*worker.loans.values()]:
                    if job.worker is not worker or job.id not in self.jobs:
                        del worker.loans[job.id]
        for job in self.jobs.values():
            job.lane = None
        for job in [*self.jobs.values()]:
            queue = self.queues[job.queue]
            self._count_job(queue, job, 1)
            self._check_by(job, -inf)
            self.to_review[queue] = None
            self.protect(job)
            if job.worker is not None:
                job.worker.loans.setdefault(job.id, job)
            elif job.retry_at == inf:
                self.wait(job)


def describe_queue(name: QueueName) -> str:
    return f"queue group {name.group!r} of channel {name.channel!r}"
