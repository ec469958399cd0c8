"""Keeps the backups of other owners, and adopts their jobs.

A node adopts its loans and backups when their owner asks for that, or is lost. It answers such a
request once it has backups of these jobs in turn. So they are on two nodes when their owner ends.
"""

from collections.abc import Callable, Container, Iterable
from typing import Final

from crdtpubsub._protocol.delivery.jobs.backups import BackupSender
from crdtpubsub._protocol.delivery.jobs.borrower import Borrower
from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, Job
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.post import ENTRIES_MAX, Post
from crdtpubsub._protocol.delivery.jobs.queue import OwnedJob
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.wire.messages import Adopt, Adopted, QueueName, Sync, Synced
from crdtpubsub.names import NodeId

ANSWER_MAX_S: Final = 2.0
"""How long the answer to an `Adopt` waits for the new backups: half of the owner's patience."""

FOREIGN_SHARE: Final = 2
"""Backups and adopted jobs may take this multiple of `Config.jobs_bytes_max`."""
RETURNED_SHARE: Final = 4
"""The same with the loans that were given back. Their owner may have ended, so they get more."""


class Keeper:
    def __init__(
        self,
        engine: Engine,
        post: Post,
        table: JobTable,
        borrower: Borrower,
        lender: Lender,
        backups: BackupSender,
    ) -> None:
        self.by_owner: dict[NodeId, dict[int, Job]] = {}
        self.size_bytes = 0
        self.answers: list[tuple[float, NodeId, Adopted]] = []  # each with the time of the adoption
        self._engine = engine
        self._post = post
        self._table = table
        self._borrower = borrower
        self._lender = lender
        self._backups = backups
        self._refused: dict[NodeId, list[int]] = {}  # until the next `Sync`

    def on_returned(self, owner: NodeId, jobs: list[Job]) -> None:
        if self._is_full(RETURNED_SHARE) and not self._post.is_closing:
            self._refuse(owner, jobs)
        else:
            self.keep(owner, jobs)

    def keep(self, owner: NodeId, jobs: Iterable[Job]) -> None:
        kept = self.by_owner.setdefault(owner, {})
        for job in jobs:
            old = kept.get(job.id)
            self.size_bytes += job.size_bytes + (JOB_BYTES if old is None else -old.size_bytes)
            kept[job.id] = job

    def on_backups(self, owner: NodeId, queue: QueueName, jobs: list[Job]) -> None:
        is_observer = self._engine.cluster.is_observer
        if self._is_full(FOREIGN_SHARE) or is_observer or not self._can_own(queue):
            self._refuse(owner, jobs)
        else:
            self.keep(owner, jobs)

    def _is_full(self, share: int) -> bool:
        limit_bytes = share * self._engine.config.jobs_bytes_max
        return self.size_bytes + self._table.adopted_bytes > limit_bytes

    def _refuse(self, owner: NodeId, jobs: list[Job]) -> None:
        self._engine.counters["jobs_backups_refused"] += len(jobs)
        refused = self._refused.setdefault(owner, [])
        refused += [job.id for job in jobs]
        if len(refused) > ENTRIES_MAX:
            del self._refused[owner]
            self._post.on_overflow(owner)

    def _can_own(self, queue: QueueName) -> bool:
        return not self._post.is_closing and queue.scope in self._engine.replication.scopes

    def drop(self, owner: NodeId, ids: Iterable[int]) -> list[Job]:
        kept = self.by_owner.get(owner)
        if kept is None:
            return []
        dropped = [kept.pop(job_id) for job_id in ids if job_id in kept]
        self.size_bytes -= sum([job.size_bytes + JOB_BYTES for job in dropped])
        if not kept:
            del self.by_owner[owner]
        return dropped

    def drop_others(self, owner: NodeId, wanted: Container[int]) -> None:
        self._refused.pop(owner, None)
        self.drop(owner, [x for x in self.by_owner.get(owner, ()) if x not in wanted])

    def on_sync(self, owner: NodeId, sync: Sync) -> None:
        self.drop(owner, sync.dropped)
        self._borrower.report_finished()
        self._post.send(owner, Synced(sync.id, tuple(self._refused.pop(owner, ()))))

    # ---------------------------------------------------------------- adoption

    def on_adopt(self, owner: NodeId, adopt: Adopt) -> None:
        """A command adopts only what its own worker has borrowed."""
        self._borrower.report_finished()
        adopted: list[int] = []
        if self._can_own(adopt.queue):
            adopted = [x for x in adopt.ids if self._borrower.has_loan(owner, x)]
            self._adopt_loans(owner, adopted)
            for job in () if self._engine.cluster.is_observer else self.drop(owner, adopt.ids):
                adopted.append(job.id)
                self.own(job)
        self._set_former_owner(adopted, None)  # a `Reclaim` that is on its way is outdated
        refused = sorted({*adopt.ids}.difference(adopted))
        now = self._post.clock()
        self.answers.append((now, owner, Adopted(tuple(adopted), tuple(refused))))
        self._engine.set_alarm(now + ANSWER_MAX_S)

    def send_answers(self) -> None:
        now = self._post.clock()
        while self.answers:
            adopted_at, owner, answer = self.answers[0]
            if answer.ids and now < adopted_at + ANSWER_MAX_S and not self._post.is_closing:
                self._backups.send(until=adopted_at)
                if any(node_id != owner for node_id in self._backups.awaited(adopted_at)):
                    self._engine.set_alarm(adopted_at + ANSWER_MAX_S)
                    return
            self._post.send(owner, answer, since=now)
            del self.answers[0]

    def adopt_from_lost(self, owner: NodeId, is_due: Callable[[QueueName], bool]) -> None:
        """Adopt the jobs of an owner that has ended, or is silent."""
        loans = self._borrower.loans_of(owner)
        backups = self.by_owner.get(owner, {})
        names = {*loans.values(), *[job.queue for job in backups.values()]}
        due = {*filter(is_due, sorted(names))}
        new_ids = [x for x in (*loans, *backups) if x not in self._table.jobs]
        self._adopt_loans(owner, [job_id for job_id, name in loans.items() if name in due])
        for job in self.drop(owner, [job.id for job in backups.values() if job.queue in due]):
            job.redelivered = True  # its owner may have lent it since
            self.own(job)
        self._set_former_owner(new_ids, owner)
        self._refused.pop(owner, None)
        self._table.schedule_backups(0.0)

    def _set_former_owner(self, ids: Iterable[int], owner: NodeId | None) -> None:
        for job in filter(None, map(self._table.jobs.get, ids)):
            job.former_owner = owner

    def _adopt_loans(self, owner: NodeId, ids: Iterable[int]) -> None:
        table = self._table
        for job_id in ids:
            adopted = self._borrower.adopt(owner, job_id)
            if adopted is None or job_id in table.jobs:
                continue
            loan, client = adopted
            job = OwnedJob.of(loan)
            queue = table.queue(job.queue)
            worker = table.worker(queue, (client, self._post.me))
            table.add(queue, job)
            table.lend(job, worker)
            queue.note_if_departed(worker)
            table.to_review[queue] = None
            self._engine.counters["jobs_adopted"] += 1

    def own(self, copy: Job) -> None:
        """Become the owner of a job from a backup, or from the disk."""
        table = self._table
        if (known := table.jobs.get(copy.id)) is not None:
            known.is_saved |= copy.is_saved
            return
        job = OwnedJob.of(copy)
        queue = table.queue(job.queue)
        table.add(queue, job)
        self._engine.counters["jobs_adopted"] += 1
        member, job.promised_to = job.promised_to, None
        if member is None or not self._engine.cluster.is_expected(member[1]):
            table.retry(job)
            return
        # That worker may have the job already. If so, its node merges the two loans.
        if member not in queue.workers:
            queue.forget_former_workers()
        worker = table.worker(queue, member)
        queue.note_if_departed(worker)
        self._lender.lend(worker, [job])
