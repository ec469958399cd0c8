"""Has other nodes adopt this node's jobs, because it closes, or has closed their scope.

The rule: only one node is asked to adopt a job, and this node forgets it only with the answer. For
each queue, the borrowers adopt their loans first, and then the keeper the rest. So no waiting job
overtakes a loan that is still refused.

The loans of a silent borrower go to the keeper too, *promised* to that worker: it may only be
paused, and they must then not run elsewhere.

A closing node also has backups, including the loans that it has just given back. It drops them when
their owner confirms that it has those jobs. If that owner is silent, it hands them over as its own.
"""

from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.jobs.backups import BackupSender
from crdtpubsub._protocol.delivery.jobs.keeper import Keeper
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.post import Post
from crdtpubsub._protocol.delivery.jobs.queue import JobQueue, OwnedJob, Partner
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.wire.messages import Adopt, Adopted
from crdtpubsub.names import NodeId

CHECK_S: Final = 0.1

LENDERS_WAIT_S: Final = 0.2
"""How long a closing node waits for a possible lender to learn of its close, plus round trips."""


class HandOver:
    def __init__(
        self, post: Post, table: JobTable, lender: Lender, backups: BackupSender, keeper: Keeper
    ) -> None:
        self.queues: dict[JobQueue, None] = {}
        self.check_at = inf
        self._post = post
        self._table = table
        self._lender = lender
        self._backups = backups
        self._keeper = keeper
        self._asked: dict[Partner, dict[int, OwnedJob]] = {}
        self._lenders: dict[Partner, float] = {}  # each with the end of the wait for it

    def await_lenders(self, partners: list[Partner]) -> None:
        """Wait for these nodes to answer the `Sync` that announces this node's close.

        Without it, they must assume that their jobs have run here, and mark them as redelivered.
        """
        until = self._post.clock() + LENDERS_WAIT_S
        self._lenders = {x: until + self._post.answer_s(x.node) for x in partners}

    def on_adopted(self, partner: Partner, answer: Adopted) -> None:
        table = self._table
        asked = self._asked.get(partner, {})
        adopted = [*filter(None, map(table.jobs.get, answer.ids))]
        for job in adopted:
            table.settle(job, Outcome.DELIVERED if job.worker else Outcome.UNKNOWN)
        table.remove(adopted)
        for job_id in answer.ids:
            asked.pop(job_id, None)
            partner.to_drop.pop(job_id, None)
        refused = [asked.pop(x) for x in answer.refused if x in asked]
        self._go_around(partner, [job for job in refused if job.id in table.jobs], is_silent=False)
        if not asked:
            self._asked.pop(partner, None)
        partner.on_answered(self._post.clock())
        if asked:
            partner.asked_at = self._post.clock()

    def not_asked(self, partner: Partner) -> list[OwnedJob]:
        """Return the backups at a node, except those that it may be adopting."""
        asked = self._asked.get(partner, ())
        return [job for job in partner.backups.values() if job.id not in asked]

    def forget_asked(self, partner: Partner) -> None:
        """The node may have adopted these jobs, but its answer will not come."""
        for job in self._asked.pop(partner, {}).values():
            job.redelivered = True

    def _go_around(self, partner: Partner, jobs: list[OwnedJob], *, is_silent: bool) -> None:
        """Prepare jobs for another keeper, because this node does not adopt them."""
        table = self._table
        for job in jobs:
            job.redelivered |= is_silent
            if job.worker is not None and job.worker.partner is partner:
                table.settle(job, Outcome.UNKNOWN)
                job.promised_to = job.worker.member
                job.redelivered = True
                table.wait(job)
        if jobs and is_silent:
            self._backups.on_refused(partner, jobs)
        else:  # it may only have refused these loans. If it cannot keep backups, it reports that
            self._backups.replace(jobs)

    def is_due(self) -> bool:
        """`advance` visits all jobs, so it does not run for each of many answers."""
        return (self._post.is_closing and not self._asked) or self._post.clock() >= self.check_at

    def advance(self) -> None:
        post = self._post
        table = self._table
        for owner in [*self._keeper.by_owner] if post.is_closing else ():
            self._pass_on_backups(owner)
        for partner in [x for x in self._asked if self._has_not_answered(x)]:
            jobs = [job for job in self._asked.pop(partner).values() if job.id in table.jobs]
            self._go_around(partner, jobs, is_silent=True)
        self.queues = {x: None for x in self.queues if x.count and self._is_leaving(x)}
        asked = {job_id for jobs in self._asked.values() for job_id in jobs}
        by_queue: dict[JobQueue, list[OwnedJob]] = {x: [] for x in self.queues if self._can_move(x)}
        for job in table.jobs.values() if by_queue else ():
            if (its_jobs := by_queue.get(table.queues[job.queue])) is not None:
                its_jobs.append(job)
        for jobs in by_queue.values():
            self._release(jobs, asked)
        self._backups.send()
        for queue, jobs in by_queue.items():
            self._ask_to_adopt(queue, [job for job in jobs if job.id in table.jobs], asked)
        self._backups.send()  # those of the loans are dropped
        self.check_at = post.clock() + CHECK_S if self.queues or post.is_closing else inf

    def _is_leaving(self, queue: JobQueue) -> bool:
        return self._lender.is_leaving(self._table.queue(queue.name))

    def _can_move(self, queue: JobQueue) -> bool:
        """The jobs of a closed scope may wait for a keeper for as long as this node runs."""
        all_need_keeper = queue.count == queue.waiting == len(queue.unprotected)
        return not all_need_keeper or self._backups.keeper_of(queue) is not None

    def _has_not_answered(self, partner: Partner) -> bool:
        partner.asked_at = min(partner.asked_at, self._post.clock())
        return self._post.is_silent(partner)

    def _pass_on_backups(self, owner: NodeId) -> None:
        partner = self._post.partner(owner)
        if self._post.is_silent(partner):
            self._keeper.adopt_from_lost(owner, lambda _queue: True)
            self.queues.update(dict.fromkeys(self._table.to_review))
        elif not partner.unconfirmed and partner.resync_at == inf:
            self._keeper.drop_others(owner, wanted=())

    def _release(self, jobs: list[OwnedJob], asked: set[int]) -> None:
        """Free the jobs from their callers, from local workers and from silent nodes."""
        post = self._post
        for job in jobs:
            worker = job.worker
            if job.id in asked or (worker is None and self._table.withdraw(job)):
                continue
            if worker is None:
                if job.keeper is not None and post.is_silent(job.keeper):
                    self._backups.replace([job])
            elif worker.node == post.me and post.is_closing:
                self._lender.take_back_unreported(worker)
            elif worker.node == post.me:
                if not worker.is_recalled and job.id not in worker.started:
                    self._lender.balance.recall(worker, worker.loans.values(), recipient=None)
            elif post.is_silent(worker.partner):
                self._go_around(worker.partner, [job], is_silent=True)

    def _ask_to_adopt(self, queue: JobQueue, jobs: list[OwnedJob], asked: set[int]) -> None:
        post = self._post
        loans = [job for job in jobs if job.worker is not None and job.worker.node != post.me]
        if not loans and queue.unprotected and queue.keeper is not None:
            return  # the keeper gets them in parts
        by_holder: dict[Partner, list[OwnedJob]] = {}
        for job in loans or jobs:
            if job.id in asked:
                continue
            if loans:
                assert job.worker is not None
                self._table.set_keeper(job, None)
                by_holder.setdefault(job.worker.partner, []).append(job)
            elif job.worker is None and job.keeper is not None:
                by_holder.setdefault(job.keeper, []).append(job)
        for partner, its_jobs in by_holder.items():
            self._asked.setdefault(partner, {}).update({job.id: job for job in its_jobs})
            partner.asked_at = min(partner.asked_at, post.clock())
            post.send(partner.node, Adopt(queue.name, tuple([job.id for job in its_jobs])))

    def work_left(self) -> tuple[int, int]:
        """Return a pair that gets smaller as the jobs come closer to their adoption.

        The first number counts each job, and twice if it needs a backup first. The second is the
        bytes that are still on their way.
        """
        steps = sum([queue.count + len(queue.unprotected) for queue in self.queues])
        return steps, self._post.unacknowledged_bytes() if steps else 0

    def is_done(self) -> bool:
        """Return whether no other node can take more. The remaining jobs go to the disk."""
        post = self._post
        if self._asked or self._keeper.by_owner:
            return False
        for partner, until in self._lenders.items():
            if partner.unconfirmed and post.clock() < until and not post.is_silent(partner):
                return False
        for queue in self.queues:
            has_holders = queue.count > len(queue.unprotected)
            if has_holders or (queue.count and self._backups.keeper_of(queue) is not None):
                return False
        # A node would adopt its outdated backups when this one ends.
        outdated = [x for x in post.partners.values() if x.may_have_outdated_backups]
        return all(map(post.is_silent, outdated))
