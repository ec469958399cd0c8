"""The owner lends its jobs, and handles the reports of their borrowers.

A new job is *pushed* to a worker without a prefetch, unless older ones wait. A waiting job is lent
only on credit, which this node demands: first from one worker for each job, and then from all.

The handlers of records mostly note what has happened. `review` then does the work for a queue.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, cycle, groupby, islice
from math import ceil, inf
from operator import attrgetter
from typing import Final

from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.jobs.balance import SPARED_S, Balance
from crdtpubsub._protocol.delivery.jobs.borrower import CREDIT_BYTES_MAX, Borrower
from crdtpubsub._protocol.delivery.jobs.driver import JobDriver
from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, in_records
from crdtpubsub._protocol.delivery.jobs.post import ENTRIES_MAX, Post
from crdtpubsub._protocol.delivery.jobs.queue import (
    Asked,
    JobQueue,
    OwnedJob,
    Partner,
    Worker,
    first_in,
)
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import Grade, GroupMember
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import (
    JOB,
    AdoptionReport,
    Credit,
    Demand,
    Envelope,
    LoanReport,
    Loans,
)
from crdtpubsub.names import NodeId

CHOICES: Final = 8
"""The worker with the fewest loans is chosen among this many, in turn."""

ASK_ALL_S: Final = 0.005
"""How long the first workers may take to grant credit, besides round trips."""
RECALL_S: Final = 0.05
"""How long an idle worker waits for recalled jobs, besides round trips."""

REVIEW_S: Final = 20.0
"""How often a queue with a backlog is reviewed at least. That renews the member list of a sharded
channel, which lasts a minute."""


class Lender:
    def __init__(
        self,
        engine: Engine,
        sender: Sender,
        driver: JobDriver,
        post: Post,
        table: JobTable,
        borrower: Borrower,
    ) -> None:
        self.balance = Balance(post)
        self.on_returned: Callable[[list[OwnedJob]], object] = lambda _jobs: None
        """Gets the unread jobs that have come back, and wait again."""
        self._engine = engine
        self._sender = sender
        self._driver = driver
        self._post = post
        self._table = table
        self._borrower = borrower

    # ---------------------------------------------------------------- new jobs

    def place(self, queue: JobQueue, job: OwnedJob, blockers: Blockers | None) -> None:
        """Push a new job, or let it wait. `blockers` gets the send buffer, if that is full."""
        is_backlog = job.excluded in queue.lanes and not job.key_digest
        if is_backlog and queue.listed and not (queue.not_asked_for_room or self._post.is_closing):
            self._table.put_in_lane(queue, job)  # all workers are asked, so it needs no review
            return
        for worker in self._candidates(queue, job):
            if self._push(worker, job, blockers):
                return
        self._wait_or_refuse(queue, job, Outcome.REFUSED_FULL)

    def _wait_or_refuse(self, queue: JobQueue, job: OwnedJob, refusal: Outcome) -> None:
        """A confirmed job waits for no room in a queue that has just refused it."""
        is_refused = job.caller is not None and _is_refused(queue, job, job.caller.refused_by)
        if job.worker is not None:
            job.worker.forget_loan(job)
        if not (is_refused and self._table.withdraw(job, refusal)):
            self._table.wait(job)

    def _candidates(self, queue: JobQueue, job: OwnedJob) -> Iterator[Worker]:
        """Yield the workers to which a job may be pushed, the best first."""
        refused_by = () if job.caller is None else job.caller.refused_by
        if self._post.is_closing or not queue.name.group:
            return
        if job.key_digest:
            by_key = queue.worker_by_key(job)
            if by_key is not None and not (by_key.keyed.count or by_key.member in refused_by):
                yield by_key
            return
        workers = queue.without_prefetch
        if not workers or job.excluded in queue.lanes:
            return
        count = len(workers)
        start = queue.turn % count
        # In a burst, the turn alone decides, as in `Publisher.append`.
        is_burst = queue.has_job_in(self._sender.open_batch)
        order: Iterable[int] = range(start, start + count)
        if workers[start].loans and not is_burst:
            choices = range(start, start + min(count, CHOICES))
            by_load = sorted(choices, key=lambda at: workers[at % count].load)
            order = chain(by_load, range(choices.stop, start + count))
        doubtful = []
        assert queue.router is not None
        for at in order:
            worker = workers[at % count]
            if worker.member in job.excluded or worker.member in refused_by:
                continue
            if queue.router.round_robin.grade(worker.node) != Grade.GOOD or self._is_slow(worker):
                doubtful.append(worker)
                continue
            queue.turn = at + 1
            yield worker
        queue.turn += 1
        yield from doubtful

    def _is_slow(self, worker: Worker) -> bool:
        return worker.node != self._post.me and self._sender.backpressure.is_slow(worker.node)

    def _push(self, worker: Worker, job: OwnedJob, blockers: Blockers | None) -> bool:
        sender = self._sender
        table = self._table
        if worker.trial is not None or worker is worker.queue.emptying:
            return False
        if worker.node == self._post.me:
            is_taken = not self._borrower.accept(worker.node, job.queue, worker.client, [job])
            if is_taken:
                table.lend(job, worker)
                table.settle(job, Outcome.DELIVERED)
            elif job.caller is not None:
                job.caller.refused_by.add(worker.member)
            return is_taken
        # Held messages may be older jobs, whose queue group was not known yet.
        if worker.node not in sender.bound or worker.node in sender.held:
            return False
        to = self._envelope(worker, job)
        row = to, job.payload, job.headers, job.id, job.key_digest
        if job.after or not sender.put(worker.receivers, row):
            entry = sender.entry(row, job.after)
            if not sender.backpressure.has_room(worker.node, entry):
                return False
            sender.backpressure.enqueue(worker.node, entry, [] if blockers is None else blockers)
        elif (batch := sender.open_batch) is not None:
            batch.borrowers[worker.receivers, to.packed] = worker
            worker.queue.batch = batch
            assert worker.queue.router is not None
            is_good = worker.queue.router.round_robin.grade(worker.node) == Grade.GOOD
            # `Publisher.append` does not check the limit, so a batch full of empty jobs must fit.
            jobs_bytes = table.published_bytes + batch.room_bytes / worker.row_bytes * JOB_BYTES
            fits = jobs_bytes < self._engine.config.jobs_bytes_max
            if is_good and fits and not self._is_slow(worker):
                worker.queue.checked[worker.node] = batch
        table.lend(job, worker)
        return True

    def _envelope(self, worker: Worker, job: OwnedJob) -> Envelope:
        if job.caller is None and not job.max_age_ms and not job.excluded:
            return worker.named_envelope if job.is_named else worker.envelope
        exclude = next(((node_id, client) for client, node_id in job.excluded), None)
        scope, channel, group = job.queue
        return envelope_of(
            JOB,
            scope,
            channel,
            worker.client,
            group,
            exclude,
            job.max_age_ms,
            job.is_named,
            job.caller is not None,
        )

    def lend(self, worker: Worker, jobs: Sequence[OwnedJob], *, goes_first: bool = False) -> None:
        """Send jobs to a worker, whatever its credit."""
        post = self._post
        table = self._table
        name = worker.queue.name
        self._sender.seal()
        if not name.group:
            for job in jobs:
                table.remove([job])
                assert job.caller is not None
                job.caller.on_member_free(worker.member, job.since)
            return
        for job in jobs:
            table.lend(job, worker)
        if worker.node == post.me:
            refusal = self._borrower.accept(
                post.me, name, worker.client, jobs, goes_first=goes_first
            )
            if refusal is not None:
                self._on_refused(worker, refusal)
            for job in jobs:
                if job.worker is worker:
                    table.settle(job, Outcome.DELIVERED)
            return
        now = post.clock()
        for loans in self._loans(worker, jobs, goes_first=goes_first):
            post.send(worker.node, loans, now)

    def lend_in_place(
        self, node_id: NodeId, queue: JobQueue, count: int, until: float
    ) -> list[Loans]:
        """Lend a node up to `count` waiting jobs that were published until then.

        The caller queues the records. A later job would overtake the messages behind that place.
        """
        queue = self._table.queue(queue.name)
        workers = [x for x in queue.without_prefetch if x.node == node_id and queue.name.group]
        shares: dict[Worker, list[OwnedJob]] = {}
        for _ in range(count):
            firsts = [(job, x) for x in workers if (job := queue.first_for(x)) is not None]
            if not firsts:
                break
            job, worker = min(firsts, key=lambda x: (x[0].rank, x[0].id, x[1].load))
            if job.since > until:
                break
            if job.keeper is not None and self.is_leaving(queue):  # the keeper may be adopting it
                break
            partner = worker.partner
            may_overtake_backup = job.keeper is partner or job.id in partner.to_drop
            self._table.lend(job, worker)
            if may_overtake_backup:  # also as a former keeper, the node has yet to drop it
                partner.to_drop[job.id] = None
            shares.setdefault(worker, []).append(job)
        return [loans for worker, jobs in shares.items() for loans in self._loans(worker, jobs)]

    def _loans(
        self, worker: Worker, jobs: Sequence[OwnedJob], *, goes_first: bool = False
    ) -> Iterator[Loans]:
        name = worker.queue.name
        wants_answer = any(job.caller is not None for job in jobs)
        bytes_max = self._post.record_bytes_max(worker.node)
        for after, same_token in groupby(jobs, attrgetter("after")):
            for records in in_records(same_token, bytes_max, self._post.clock()):
                yield Loans(name, worker.client, records, wants_answer, goes_first, after)

    # ---------------------------------------------------------------- records

    def on_report(self, node_id: NodeId, report: LoanReport) -> None:
        table = self._table
        queue = table.queues.get(report.queue)
        worker = None if queue is None else queue.workers.get((report.client, node_id))
        self._on_finished_at(node_id, report.finished)
        if worker is not None:
            self._on_progress(worker, report)
        recipient = None if worker is None else worker.recalled_for
        if report.returned or report.stopped or report.failed:
            self._on_given_back(node_id, report, worker)
        if worker is None:
            if report.refused is not None:  # a new client with its id must get loans again
                self._post.send(node_id, Demand(report.queue, report.client, ends_refusal=True))
            return
        if report.refused is not None:
            self._on_refused(worker, report)
        if report.answers_recall:
            worker.is_recalled = False
            worker.recalled_for = None
            if recipient is not None:
                recipient.awaits_recall_until = -inf
            table.to_review[worker.queue] = None

    def _on_given_back(self, node_id: NodeId, report: LoanReport, source: Worker | None) -> None:
        returned = self._take_back(node_id, report.returned)
        for job in self._take_back(node_id, report.stopped, has_run=True):
            self._table.retry(job)
        for job in self._take_back(node_id, report.failed, has_run=True):
            self._on_failed(job)
        self._engine.counters["jobs_recalled"] += len(returned)
        if source is not None and (recipient := source.recalled_for) is not None:
            # The report may answer an earlier recall, of more jobs than fit at the recipient.
            wanted = set(source.recalled_ids)
            jobs = [job for job in returned if job.id in wanted]
            if jobs and self._can_take(recipient, jobs):
                returned = [job for job in returned if job.id not in wanted]
                is_busy = recipient.credit is None  # so the job goes to the front of its queue
                self.lend(recipient, jobs, goes_first=is_busy)
                self._demand(recipient)
        for job in returned:
            self._table.wait(job)
        self.on_returned(returned)

    def _on_progress(self, worker: Worker, report: LoanReport) -> None:
        table = self._table
        queue = worker.queue
        for job_id in (*report.accepted, *report.started):
            if (job := worker.loans.get(job_id)) is not None:
                table.settle(job, Outcome.DELIVERED)
        if report.started:
            now = self._post.clock()
            for job_id in filter(worker.loans.__contains__, report.started):
                worker.started.setdefault(job_id, now)
        if report.is_behind:
            queue.behind[worker] = None
            table.to_review[queue] = None
        else:
            queue.behind.pop(worker, None)

    def _on_finished_at(self, node_id: NodeId, ids: Sequence[int]) -> None:
        """One report may list the jobs of several workers, of which only its own can be behind."""
        jobs = [*filter(None, map(self._table.jobs.get, ids))]
        self._borrower.known_finished.add(ids)
        not_lent_there: list[int] = []
        for worker, same_worker in groupby(jobs, attrgetter("worker")):
            finished = [*same_worker]
            if worker is None or worker.node != node_id:
                not_lent_there += [job.id for job in finished]
                continue
            others = self._table.finish(worker, finished)
            self._engine.counters["jobs_finished"] += len(finished) - len(others)
            if others:
                self.on_finished(others, worker)
            queue = worker.queue
            queue.behind.pop(worker, None)
            if queue.behind and not self.is_leaving(queue):
                self.balance.recall_overtaken(worker, finished[-1].since)
        if not_lent_there:
            self.on_finished(not_lent_there)

    def on_finished(self, ids: Iterable[int], worker: Worker | None = None) -> None:
        """Remove finished jobs. Recall them from other workers, and tell their former owners."""
        table = self._table
        jobs = [*filter(None, map(table.jobs.get, ids))]
        self._borrower.known_finished.add([job.id for job in jobs])
        self._engine.counters["jobs_finished"] += len(jobs)
        for job in jobs:
            table.settle(job, Outcome.DELIVERED)
        self.recall([job for job in jobs if job.worker is not worker])
        table.remove(jobs)
        for owner, its_jobs in groupby(jobs, attrgetter("former_owner")):
            if owner is not None and self._post.is_linked(owner):
                self._post.send(owner, AdoptionReport(finished=tuple([x.id for x in its_jobs])))

    def recall(self, jobs: Iterable[OwnedJob]) -> None:
        """Recall those of these jobs that are lent."""
        by_worker: dict[Worker, list[OwnedJob]] = {}
        for job in jobs:
            if job.worker is not None:
                by_worker.setdefault(job.worker, []).append(job)
        for worker, its_jobs in by_worker.items():
            self.balance.recall(worker, its_jobs, recipient=None)

    def _take_back(
        self, node_id: NodeId, ids: Iterable[int], *, has_run: bool = False
    ) -> list[OwnedJob]:
        """Return those of these jobs that were lent to a node. It has kept them as backups."""
        table = self._table
        jobs = []
        for job_id in ids:
            job = table.jobs.get(job_id)
            partner = self._post.partner(node_id)
            is_remote = node_id != self._post.me
            if job is not None and job.worker is not None and job.worker.node == node_id:
                jobs.append(job)
                if has_run:
                    job.redelivered = True
                    table.settle(job, Outcome.DELIVERED)
                if is_remote or has_run:  # an earlier backup is outdated
                    table.set_keeper(job, partner if is_remote else None)
            elif is_remote and job_id not in partner.backups:
                partner.to_drop[job_id] = None
                table.schedule_backups()
                if len(partner.to_drop) > ENTRIES_MAX:
                    partner.to_drop.clear()
                    self._post.on_overflow(node_id)
        return jobs

    def _on_failed(self, job: OwnedJob) -> None:
        job.failures += 1
        self._engine.counters["jobs_failed"] += 1
        self._table.retry(job)
        if job.is_saved and job.id in self._table.jobs:
            self._driver.update_saved([job])

    def _on_refused(self, worker: Worker, report: LoanReport) -> None:
        self._sender.seal()
        queue = self._table.queue(worker.queue.name)
        refused: list[OwnedJob] = []
        if report.refused in worker.loans:
            for job in reversed(worker.loans.values()):
                refused.append(job)
                if job.id == report.refused:
                    break
        elif worker.loans:  # the refused job is gone, so its place among the loans is unknown
            self._post.on_dropped(worker.node)
        refused.reverse()
        self._engine.counters["jobs_refused"] += len(refused)
        outcome = Outcome.REFUSED_NOBODY if report.is_gone else Outcome.REFUSED_FULL
        for job in refused:
            if job.keeper is not worker.partner and worker.node != self._post.me:
                worker.partner.to_drop[job.id] = None  # it may have kept the backup
            if job.caller is not None and not job.redelivered:
                if not worker.has_prefetch or job.key_digest:
                    job.caller.refused_by.add(worker.member)
                if any(self._push(x, job, None) for x in self._candidates(queue, job)):
                    self._engine.counters["picked_again"] += 1
                    continue
            self._wait_or_refuse(queue, job, outcome)
        if worker.node != self._post.me:  # last, so that the next demand goes to another worker
            self._demand(worker, ends_refusal=True)

    def on_credit(self, node_id: NodeId, credit: Credit) -> None:
        queue = self._table.queue(credit.queue) if credit.queue in self._table.queues else None
        if queue is None or (credit.client, node_id) not in queue.workers:
            self._post.send(node_id, Demand(credit.queue, credit.client, ends_credit=True))
            return
        worker = self._table.worker(queue, (credit.client, node_id))
        worker.credit = credit
        queue.to_ask[worker] = None
        self._table.to_review[queue] = None

    # ---------------------------------------------------------------- borrowers that are lost

    def take_back_all(self, worker: Worker, *, has_failed: bool) -> None:
        """Take back all loans of a worker whose node has ended, or is silent."""
        jobs = [*worker.loans.values()]
        blamed = {job.id for job in jobs} if has_failed else set()
        if blamed and worker.started:
            # A worker reports the end of a long job at once. So the others are unread, except for
            # the one that it may have begun while that report was on its way.
            unread = [job.id for job in jobs if job.id not in worker.started]
            blamed = {*worker.started, *unread[:1]}
        worker.queue.behind.pop(worker, None)
        self.forget_answers(worker)
        for job in jobs:
            if not worker.partner.is_closing:  # otherwise it has reported all that it had begun
                job.redelivered = True
                self._table.set_keeper(job, None)
            if job.id in blamed:
                self._on_failed(job)
            else:
                self._table.wait(job)

    def take_back_unreported(self, worker: Worker) -> None:
        """Take back the loans that a local worker still has after this node has ended them all.

        An interrupt has discarded their report, so a recall would be answered without them.
        """
        self.on_finished([*filter(self._borrower.has_finished, worker.loans)], worker)
        self.take_back_all(worker, has_failed=False)

    def forget_answers(self, worker: Worker) -> None:
        worker.credit = None
        worker.is_recalled = False
        worker.recalled_for = None
        worker.queue.set_asked(worker, Asked.NOTHING)

    def repeat(self, partner: Partner) -> None:
        """Send all loans and demands again, because the node may lack some."""
        for worker in [*partner.workers]:
            self.forget_answers(worker)
            queue = worker.queue
            queue.route = None
            queue.to_ask[worker] = None
            self._table.to_review[queue] = None
            if jobs := [*worker.loans.values()]:
                for job in jobs:
                    job.redelivered = True
                self.lend(worker, jobs)

    # ---------------------------------------------------------------- waiting jobs

    def is_leaving(self, queue: JobQueue) -> bool:
        return self._post.is_closing or queue.router is None

    def _can_lend(self, worker: Worker) -> bool:
        queue = self._table.queue(worker.queue.name)
        is_free = worker.is_listed and worker.trial is None and not self.is_leaving(queue)
        return is_free and self._post.is_linked(worker.node)

    def _can_take(self, worker: Worker, jobs: Iterable[OwnedJob]) -> bool:
        is_bound = any(job.key_digest or worker.member in job.excluded for job in jobs)
        return not is_bound and self._can_lend(worker)

    def review(self, queue: JobQueue) -> None:
        table = self._table
        if queue.waiting:
            self._post.push_changes(queue.name.scope)
        queue = table.queue(queue.name)
        now = self._post.clock()
        if now < queue.lends_at and not self.is_leaving(queue):
            table.review_at(queue, queue.lends_at)
            return
        if queue.suspects.count or queue.emptying is not None:
            self._choose_emptying(queue)
        for worker in [*queue.to_ask]:
            del queue.to_ask[worker]
            self._serve(worker, now)
        if self.is_leaving(queue):
            return
        if queue.departed:
            self.balance.recall_from_departed(queue)
        self._ask(queue, now)
        if not queue.count:
            queue.rank_by_origin.clear()
        if queue.waiting or queue.behind:
            self.follow(queue)
            if queue.unserved_since < inf:
                self._give_up_unserved(queue)
            table.review_at(queue, now + (SPARED_S if queue.behind else REVIEW_S))

    def _choose_emptying(self, queue: JobQueue) -> None:
        """Under a steady backlog, no worker would otherwise ever be idle for a suspect."""

        def is_fit(worker: Worker) -> bool:
            return self._can_lend(worker) and self._suspect_for(worker) is not None

        previous = queue.emptying
        if previous is not None and is_fit(previous):
            return
        self._sender.seal()
        has_trial = any(worker.trial is not None for worker in queue.listed)
        fit = () if has_trial else filter(is_fit, queue.listed)
        queue.emptying = min(fit, key=attrgetter("load"), default=None)
        queue.to_ask.update(dict.fromkeys(filter(None, [previous, queue.emptying])))

    def _serve(self, worker: Worker, now: float) -> None:
        """Use a worker's credit, if it has one, and renew the demand."""
        credit = worker.credit
        if credit is not None and self._can_lend(worker):
            is_outdated = worker.unread > 0 and worker.last_loan != worker.last_loan_when_asked
            is_idle = credit.is_idle and not is_outdated
            jobs = self._jobs_for(worker, credit, is_idle=is_idle)
            if jobs:
                self.lend(worker, jobs)
                if worker.queue.emptying is not None and worker.trial is not None:
                    self._table.to_review[worker.queue] = None
            elif is_idle and worker.awaits_recall_until == -inf:
                source = self.balance.recall_for_idle(worker, credit.jobs, credit.size_bytes)
                if source is not None:
                    worker.awaits_recall_until = now + RECALL_S + self._post.answer_s(source.node)
            if not jobs and now < worker.awaits_recall_until:
                worker.queue.to_ask[worker] = None
                self._table.review_at(worker.queue, worker.awaits_recall_until)
                return
        if credit is not None or worker.asked is not Asked.FOR_ROOM:
            self._demand(worker)

    def _jobs_for(self, worker: Worker, credit: Credit, *, is_idle: bool) -> list[OwnedJob]:
        """Take the next jobs for a worker out of their lanes."""
        queue = worker.queue
        table = self._table
        if is_idle and (suspect := self._suspect_for(worker)) is not None:
            return [suspect]
        now = self._post.clock()
        # The other workers may be about to grant credit too.
        share = worker.keyed.count + ceil(queue.waiting / len(queue.listed))
        room_bytes = credit.size_bytes
        jobs: list[OwnedJob] = []
        sent_bytes = 0
        jobs_max = min(credit.jobs, share)
        lanes = queue.lanes_of(worker)
        while len(jobs) < jobs_max and sent_bytes < CREDIT_BYTES_MAX:
            job = first_in(lanes)
            if job is None or sent_bytes + job.size_bytes > room_bytes:
                break
            if job.max_age_ms and job.expires_at <= now:
                table.expire(job)
                continue
            queue.take_from_lane(job)
            jobs.append(job)
            sent_bytes += job.size_bytes
        return jobs

    def _suspect_for(self, worker: Worker) -> OwnedJob | None:
        queue = worker.queue
        suspects = queue.suspects
        if not suspects.count or worker.trial is not None:
            return None

        def may_run(job: OwnedJob) -> bool:
            recipient = queue.worker_by_key(job) if job.key_digest else worker
            return recipient is worker and worker.member not in job.excluded

        if may_run(suspects.first):  # after an outage, all jobs may be suspects
            return suspects.first
        return next(filter(may_run, suspects.jobs()), None)

    def _demand(self, worker: Worker, *, ends_refusal: bool = False) -> None:
        """Tell a worker's node what this node has for it."""
        queue = worker.queue
        is_usable = worker.is_listed and worker.trial is None and not self.is_leaving(queue)
        lanes = queue.lanes_of(worker) if is_usable else []
        first = first_in(lanes)
        asked = Asked.NOTHING
        jobs = 0
        if first is not None:
            asked = Asked.FOR_ROOM
            jobs = sum([lane.count for lane in lanes])
        elif is_usable and self._has_jobs_if_idle(worker):
            asked = Asked.IF_IDLE
            jobs = 1
        ends_credit = worker.credit is not None
        if asked is worker.asked and not (ends_credit or ends_refusal):
            return
        worker.credit = None
        worker.awaits_recall_until = -inf
        queue.set_asked(worker, asked)
        size_bytes = 0 if first is None else first.size_bytes
        # A busy worker of this node may be the caller of a request, which would then time out.
        may_be_caller = not queue.name.group and worker.node == self._post.me
        needs_idle = asked is Asked.IF_IDLE or (may_be_caller and len(queue.listed) > 1)
        demand = Demand(
            queue.name, worker.client, jobs, size_bytes, needs_idle, ends_credit, ends_refusal
        )
        self._post.send(worker.node, demand)
        worker.last_loan_when_asked = worker.last_loan

    def _has_jobs_if_idle(self, worker: Worker) -> bool:
        queue = worker.queue
        has_surplus = worker not in queue.behind and self.balance.has_surplus(queue)
        return has_surplus or self._suspect_for(worker) is not None

    def _ask(self, queue: JobQueue, now: float) -> None:
        new_jobs, queue.new_jobs = queue.new_jobs, 0
        unasked = queue.not_asked_for_room
        if not queue.lanes:
            queue.asks_all_at = inf
        elif now >= queue.asks_all_at or new_jobs >= len(unasked):
            for worker in [x for x in unasked if x.credit is None]:
                self._demand(worker)
        else:
            answer_s = 0.0
            for _ in range(new_jobs):
                worker = min(islice(unasked, CHOICES), key=attrgetter("load"))
                answer_s = max(answer_s, self._post.answer_s(worker.node))
                if worker.credit is None:
                    self._demand(worker)
            queue.asks_all_at = min(queue.asks_all_at, now + ASK_ALL_S + answer_s)
            self._table.review_at(queue, queue.asks_all_at)
        if queue.not_asked and (queue.suspects.count or self.balance.has_surplus(queue)):
            for worker in [x for x in queue.not_asked if x.credit is None]:
                self._demand(worker)

    def follow(self, queue: JobQueue) -> None:
        """Fetch the workers of a sharded channel, or renew their list."""
        scope, channel, _ = queue.name
        now = self._post.clock()
        if now < queue.follow_at or self.is_leaving(queue):
            return
        if self._engine.sharded_state(scope) is not None:
            queue.follow_at = now + REVIEW_S / 2
            self._engine.writer(now).follow(scope, channel)

    def _give_up_unserved(self, queue: JobQueue) -> None:
        config = self._engine.config
        limit_s = config.forget_after_s if queue.name.group else config.resume_s
        left_s = queue.unserved_since + limit_s - self._engine.cluster.clock.now
        if left_s > 0:
            self._table.review_at(queue, self._post.clock() + left_s + ASK_ALL_S)
            return
        if not (queue.name.group and self.balance.recall_to_give_up(queue)):
            queue.unserved_since = self._engine.cluster.clock.now
        unnamed = [job for job in queue.waiting_jobs() if not job.is_named]
        self._table.give_up(unnamed, "jobs_without_worker")

    def lend_all(self, queue: JobQueue) -> None:
        """Spread the waiting jobs over the workers, beyond their prefetch."""
        self._post.push_changes(queue.name.scope)
        workers = [worker for worker in queue.listed if self._can_lend(worker)]
        in_turn = cycle(workers)
        shares: dict[Worker, list[OwnedJob]] = {worker: [] for worker in workers}
        for job in queue.waiting_jobs():
            if job.key_digest:
                recipient = queue.worker_by_key(job)
            else:
                recipients = islice(in_turn, len(workers))
                recipient = next((x for x in recipients if x.member not in job.excluded), None)
            if recipient is not None and recipient in shares and job.lane is not queue.suspects:
                shares[recipient].append(job)
        for worker, jobs in shares.items():
            if jobs:
                self.lend(worker, jobs)


def _is_refused(queue: JobQueue, job: OwnedJob, refused_by: set[GroupMember]) -> bool:
    """Return whether a confirmed job was refused, and no other worker could take it."""
    if not refused_by:
        return False
    if job.key_digest:
        recipients = [*filter(None, [queue.worker_by_key(job)])]
    else:
        recipients = [x for x in queue.listed if x.member not in job.excluded]
    if job.is_named and not recipients:  # it waits for a new worker
        return False
    return all(worker.member in refused_by for worker in recipients)
