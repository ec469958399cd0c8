"""`Jobs`: assembles the parts, and passes them new jobs, records, timers and changes of peers.

The rule for a peer that is lost: silence is no death. A peer's jobs change hands when its process
has ended, or when it has been away for `resume_s` of the time in which this node was running and
had its broker. In the second case a worker must also have been reachable for `REPORTS_S`. After a
partition, the nodes that return thus report their finished jobs before any is repeated.
"""

from collections.abc import Callable, Collection
from math import inf
from operator import attrgetter
from typing import Final

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.buffers.unsent import Publish
from crdtpubsub._protocol.delivery.jobs.backups import BackupSender
from crdtpubsub._protocol.delivery.jobs.borrower import Borrower
from crdtpubsub._protocol.delivery.jobs.driver import JobDriver
from crdtpubsub._protocol.delivery.jobs.hand_over import HandOver
from crdtpubsub._protocol.delivery.jobs.job import NO_KEY, NOBODY, Job, job_of, size_of
from crdtpubsub._protocol.delivery.jobs.keeper import Keeper
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.limit import Limit
from crdtpubsub._protocol.delivery.jobs.post import REPORTS_S, Post
from crdtpubsub._protocol.delivery.jobs.queue import Caller, JobQueue, OwnedJob, Partner
from crdtpubsub._protocol.delivery.jobs.reunion import Reunion
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.effects import Segment
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import Grade, GroupMember
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.envelope import NO_HEADERS
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub._util.rendezvous import digest_of
from crdtpubsub.names import NodeId

ABSENT_CHECK_S: Final = 0.5
FORGOTTEN_MAX: Final = 1024

_ID_OF: Final = attrgetter("id")


class Jobs:
    """All methods require the lock. After any of them, the caller runs `advance`."""

    def __init__(
        self,
        engine: Engine,
        sender: Sender,
        driver: JobDriver,
        push_changes: Callable[[str], object],
        publish: Publish,
    ) -> None:
        """`publish` sends a message that has waited at the limit."""
        self.post = post = Post(engine, sender, push_changes)
        self.table = table = JobTable(engine, sender, driver, post)
        self.borrower = borrower = Borrower(engine, post, driver.desk_of)
        self.lender = lender = Lender(engine, sender, driver, post, table, borrower)
        self.backups = backups = BackupSender(engine, post, table)
        self.keeper = keeper = Keeper(engine, post, table, borrower, lender, backups)
        self.hand_over = HandOver(post, table, lender, backups, keeper)
        self.reunion = reunion = Reunion(post, table, lender, keeper)
        self.limit = Limit(engine, driver, post, table)
        borrower.on_returned = keeper.on_returned
        borrower.yield_job = self._yield_job
        lender.on_returned = reunion.report_waiting
        table.on_served = self._on_served
        sender.on_jobs_sealed = table.on_sealed
        sender.outbound.on_jobs_dropped = post.on_dropped
        self.is_in_use = False  # until then, `advance` and `tick` have nothing to do
        self._engine = engine
        self._sender = sender
        self._publish = publish
        self._absent: dict[NodeId, None] = {}  # their messages are no longer held
        self._forgotten: dict[NodeId, None] = {}  # if one returns, its backups are outdated
        self._absent_check_at = inf
        self._silence_counts_at = -inf  # after an outage of the broker
        self._has_news = False  # for the hand-over, and for the answers that wait for backups
        self._is_advancing = False

    # ---------------------------------------------------------------- local callers

    def submit(
        self,
        message: Outgoing,
        group: str,
        after: tuple[Delta, ...] = (),
        blockers: Blockers | None = None,
        *,
        caller: Caller | None = None,
        excluded: Collection[GroupMember] = (),
        since: float | None = None,
    ) -> OwnedJob:
        """Own a new job. `since` is the time of a message whose group was found only later."""
        self.is_in_use = True
        table = self.table
        queue = table.queue(QueueName(message.scope, message.channel, group))
        job = OwnedJob(
            table.next_id(),
            message.payload,
            message.headers,
            NO_KEY if message.key is None else digest_of(message.key),
            size_of(message.payload, message.headers),
            self.post.clock() if since is None else since,
            self.post.me,
            queue.name,
            group == message.queue,
            message.max_age_ms,
        )
        job.after = after  # keywords would double the cost of the constructor
        job.caller = caller
        if since is not None:
            job.rank = since
        if message.exclude or excluded:
            job.excluded = frozenset([*message.excluded, *excluded])
        is_excess = not queue.listed and self.limit.is_excess(queue, is_named=job.is_named)
        table.add(queue, job)
        if is_excess:
            table.give_up([job], "jobs_excess")
        elif since is None:
            self.lender.place(queue, job, blockers)
        else:
            table.wait(job)
        return job

    def has_recipient(self, message: Outgoing, group: str) -> bool:
        """Return False if the message excludes the only worker of a group."""
        if message.exclude is None:
            return True
        queue = self.table.queue(QueueName(message.scope, message.channel, group))
        if queue.has_hidden or len(queue.listed) != 1:
            return True
        return queue.listed[0].member not in message.excluded

    def pick_of(self, job: OwnedJob) -> tuple[str, NodeId | None, Outcome]:
        """Return what a receipt says of a new job. If it waits, that names any worker's node."""
        group = job.queue.group
        if (worker := job.worker) is not None:
            is_local = worker.node == self.post.me
            return group, worker.node, Outcome.DELIVERED if is_local else Outcome.QUEUED
        if job.id not in self.table.jobs:
            return group, None, Outcome.REFUSED_FULL
        queue = self.table.queues[job.queue]
        router = queue.router or self._engine.router(job.queue.scope)
        if queue.listed and not (job.key_digest or job.excluded):
            first_node = queue.listed[0].node
            if router.round_robin.grade(first_node) is Grade.GOOD:
                return group, first_node, Outcome.QUEUED
        by_key = queue.worker_by_key(job)
        eligible = router.eligible_members(job.queue.channel, group, None, job.excluded)
        _, node_id = next(eligible, ("", None)) if by_key is None else by_key.member
        return group, node_id, Outcome.QUEUED

    def take_up(self, jobs: list[Job]) -> None:
        """Own jobs from the disk."""
        self.is_in_use = True
        for job in jobs:
            self.keeper.own(job)
        self.lender.on_finished([job.id for job in jobs if self.borrower.has_finished(job.id)])

    def count_waiting(self) -> int:
        """Count the jobs and requests that are not lent."""
        queues = self.table.queues.values()
        return sum(
            [x.count - sum([len(y.loans) for y in x.workers.values()]) for x in queues if x.count]
        )

    def discard_waiting(self, scope: str, channel_prefix: str) -> None:
        """Drop the waiting jobs of all channels with this prefix."""
        table = self.table
        for name, queue in [*table.queues.items()]:
            if name.scope == scope and name.channel.startswith(channel_prefix):
                table.remove([job for job in queue.waiting_jobs() if not table.withdraw(job)])

    def before_removal(
        self, scope: str, channel: str, members: Collection[GroupMember] | None
    ) -> bool:
        """Lend the waiting jobs of the groups that lose all workers, ahead of the exits.

        None stands for all members. Return False if recalled jobs are on their way back; the caller
        should then repeat the call.
        """
        is_complete = True
        self._sender.seal()
        for queue in self.table.queues_of(scope, channel):
            queue = self.table.queue(queue.name)
            if queue.count and (members is None or all(x.member in members for x in queue.listed)):
                self.lender.lend_all(queue)
                recalled = [worker for worker in queue.listed if worker.is_recalled]
                is_complete &= not any(self.post.is_linked(worker.node) for worker in recalled)
        return is_complete

    def before_leave(self, scope: str, channel: str, client: str) -> None:
        """The same for a local worker, which can read the jobs after it has left."""
        self.before_removal(scope, channel, [(client, self.post.me)])

    # ---------------------------------------------------------------- records

    def on_rows(
        self, owner: NodeId, columns: msg.Columns, segments: list[Segment], age_ms: int
    ) -> None:
        """Borrow new jobs, which travel as rows of a batch."""
        self.is_in_use = True
        _, payloads, headers, ids, key_digests = columns
        since = self.post.clock() - age_ms / 1000
        for to, is_member, rows in _by_client(segments):
            queue = QueueName(to.scope, to.channel, to.group)
            excluded = NOBODY if to.exclude is None else frozenset([to.exclude[::-1]])
            jobs = [
                Job(
                    ids[at],
                    payloads[at],
                    headers[at] if headers else NO_HEADERS,
                    key_digests[at],
                    size_of(payloads[at], headers[at]) if headers else len(payloads[at]),
                    since,
                    owner,
                    queue,
                    to.is_named,
                    to.max_age_ms,
                    excluded,
                )
                for at in rows
            ]
            if owner in self.keeper.by_owner:
                self.keeper.drop(owner, map(ids.__getitem__, rows))
            self.borrower.accept(
                owner, queue, to.client, jobs, is_member=is_member, wants_answer=to.wants_answer
            )
        if owner not in self._sender.bound:
            self._note_if_ended(owner)

    def on_record(
        self, node_id: NodeId, record: msg.AboutJobs, age_ms: int = 0, *, is_member: bool = True
    ) -> None:
        """`is_member` says whether the client of `Loans` was a member when the record was read."""
        self.is_in_use = self._has_news = True
        partner = self.post.partner(node_id)
        written_at = self.post.clock() - age_ms / 1000
        match record:
            case msg.LoanReport():
                self.lender.on_report(node_id, record)
            case msg.Demand():
                self.borrower.on_demand(node_id, record)
            case msg.Credit():
                self.lender.on_credit(node_id, record)
            case msg.Loans(queue, client, records, wants_answer, goes_first):
                jobs = [job_of(x, queue, written_at) for x in records]
                self.borrower.accept(
                    node_id,
                    queue,
                    client,
                    jobs,
                    is_member=is_member,
                    wants_answer=wants_answer,
                    goes_first=goes_first,
                )
                # A refused job may be on no other node, so its backup stays.
                self.keeper.drop(node_id, filter(self.borrower.has_accepted, map(_ID_OF, jobs)))
            case msg.Recall():
                self.borrower.on_recall(node_id, record)
            case msg.Backups(queue, records):
                self.keeper.on_backups(
                    node_id, queue, [job_of(x, queue, written_at) for x in records]
                )
            case msg.Sync():
                self.keeper.on_sync(node_id, record)
                if record.is_closing:
                    partner.is_closing = True
                    self.backups.replace(self.hand_over.not_asked(partner))
            case msg.Synced():
                self.backups.on_synced(partner, record)
            case msg.Adopt():
                self.keeper.on_adopt(node_id, record)
            case msg.Adopted():
                self.hand_over.on_adopted(partner, record)
            case msg.Resync():
                self._on_resync(partner, record)
            case msg.AdoptionReport():
                self.reunion.on_report(partner, record)
            case msg.Reclaim():
                self.reunion.on_reclaim(node_id, record)
        if not self.post.is_linked(node_id):
            self._note_if_ended(node_id)

    def _note_if_ended(self, node_id: NodeId) -> None:
        """The last frames of a peer may be read after its end. Their jobs need an owner too."""
        if not (self._sender.has_buffer(node_id) or self._engine.cluster.may_run(node_id)):
            self.on_released(node_id)

    def _yield_job(self, job_id: int) -> bool:
        """Leave a job to a second owner that has lent it here too; return False if it must stay."""
        job = self.table.jobs.get(job_id)
        if job is not None and job.is_reclaimed:
            return False
        if job is not None and job.worker is not None and job.worker.node == self.post.me:
            self.table.settle(job, Outcome.DELIVERED)
            self.table.remove([job])
        return True

    # ---------------------------------------------------------------- lost records and peers

    def _resync(self, partner: Partner, *, is_answer: bool) -> None:
        post = self.post
        self._sender.seal()
        partner.resync_at = inf
        partner.is_away = False
        self.hand_over.forget_asked(partner)
        lent = [job_id for worker in partner.workers for job_id in worker.loans]
        finished = self.borrower.finished_ids()
        resync = msg.Resync((*lent, *partner.backups), finished, is_answer)
        if partner.node == post.me:
            self.borrower.start_over(post.me, {*lent})
        else:
            post.send(partner.node, resync)
            partner.forget_shipments()  # the next one repeats their jobs
            partner.shipment.has_drops = True
        self.backups.replace([*partner.backups.values()])
        self.lender.repeat(partner)
        if partner.node != post.me:
            post.sync(partner)

    def _on_resync(self, partner: Partner, resync: msg.Resync) -> None:
        held = {*resync.held}
        partner.is_outdated = False
        self.lender.on_finished(resync.finished)
        self.borrower.start_over(partner.node, held)
        self.keeper.drop_others(partner.node, held)
        if not resync.is_answer:
            self._resync(partner, is_answer=True)
        self.reunion.on_return(partner.node)

    def on_released(self, node_id: NodeId) -> None:
        """Note that a peer has ended, or has been away for `resume_s`."""
        if node_id in self.post.partners:
            self._absent[node_id] = None
            self._absent_check_at = -inf
            self.post.on_dropped(node_id, after_s=0.0)  # it may have jobs that others finish now
            if self._engine.cluster.may_run(node_id):
                partner = self.post.partners[node_id]
                partner.is_outdated = True
                self._suspect_repeats(partner)

    def on_gap(self) -> None:
        """After a long pause of this node, its own jobs and its loans may have run elsewhere."""
        if self.borrower.has_just_woken():
            for partner in self.post.partners.values():
                self._suspect_repeats(partner)
            self.reunion.await_reports(self.table.queues.values())

    def _suspect_repeats(self, partner: Partner) -> None:
        """A node that has missed this one may lend its loans elsewhere, and adopt its backups."""
        self.borrower.mark_redelivered(self.borrower.loans_of(partner.node))
        self.reunion.suspect_adoption(partner)

    def _on_served(self, queue: JobQueue) -> None:
        """After a partition, the node of a new worker may get its link before the adopters."""
        if any(map(self._engine.cluster.may_run, self._absent)):
            self.reunion.await_reports([queue])

    def on_peers_changed(self) -> None:
        self._has_news = True
        if any(map(self.post.is_linked, [*self._absent, *self._forgotten])):
            self.reunion.await_reports(self.table.queues.values())
        self._absent = {x: None for x in self._absent if not self.post.is_linked(x)}
        for node_id in [*filter(self.post.is_linked, self._forgotten)]:
            del self._forgotten[node_id]
            self.post.partner(node_id)
            self.post.on_dropped(node_id)
        for partner in self.post.partners.values():
            if partner.backups and not self._engine.is_visible(partner.node):
                self.backups.replace(self.hand_over.not_asked(partner))
            if partner.resync_at < inf and self.post.is_linked(partner.node):
                self._engine.set_alarm(self.post.clock())
        self.backups.on_peers_changed()

    def _check_absent(self, node_id: NodeId) -> bool:
        """Take over the jobs of an absent peer that are due; return whether any remain."""
        cluster = self._engine.cluster
        partner = self.post.partner(node_id)
        has_ended = not cluster.may_run(node_id)
        has_left = node_id in cluster.former.left or node_id in cluster.former.departed

        def is_due(name: QueueName) -> bool:
            queue = self.table.queue(name)
            self.lender.follow(queue)
            is_served = cluster.clock.now >= queue.served_since + REPORTS_S
            return has_ended or (is_served and self.post.clock() >= self._silence_counts_at)

        self.hand_over.forget_asked(partner)
        self.backups.replace([*partner.backups.values()])
        for worker in [*partner.workers]:
            if worker.loans and is_due(worker.queue.name):
                self.lender.take_back_all(worker, has_failed=not (has_left or partner.is_closing))
        self.backups.on_away(partner)
        self.borrower.forget_demands(node_id)
        self.keeper.adopt_from_lost(node_id, is_due)
        partner.forget_shipments()
        if has_ended and node_id not in cluster.peers:
            del self.post.partners[node_id]
            if not has_left:
                put_bounded(self._forgotten, node_id, None, FORGOTTEN_MAX)
            return False
        return True

    # ---------------------------------------------------------------- the work

    def advance(self) -> None:
        """Do what the earlier calls have made due. No step thus runs inside another."""
        if self._is_advancing:
            return
        try:
            self._is_advancing = True
            self._work()
        finally:
            self._is_advancing = False

    def _work(self) -> None:
        post = self.post
        table = self.table
        hand_over = self.hand_over
        while True:
            if post.to_self:
                self.on_record(post.me, post.to_self.popleft())
            elif self._absent_check_at == -inf:
                self._check_all_absent()
            elif table.to_review:
                queue = next(iter(table.to_review))
                del table.to_review[queue]
                self.lender.review(queue)
                if queue.count and self.lender.is_leaving(queue) and queue not in hand_over.queues:
                    hand_over.queues[queue] = None
                    hand_over.check_at = -inf
                    self._has_news = True
            elif self._has_news:
                self._has_news = False
                self._serve_waiters()
            else:
                return

    def _serve_waiters(self) -> None:
        hand_over = self.hand_over
        if self.keeper.answers:
            self.keeper.send_answers()
        if hand_over.is_due():
            hand_over.advance()
        self._engine.set_alarm(hand_over.check_at)
        if flushes := self._sender.outbound.backlogs:
            self.backups.send(until=max(map(attrgetter("until"), flushes)))
        if self.limit.lines:
            self.limit.advance(self._publish)

    def on_flush(self) -> None:
        self._has_news = True

    def _check_all_absent(self) -> None:
        self._absent_check_at = inf
        self._has_news = True
        now = self.post.clock()
        if now < self._engine.brokered.recovered_at:  # the peers may only lack the broker too
            self._silence_counts_at = now + self._engine.config.resume_s
        away = [x for x in self._absent if not self.post.is_linked(x)]
        self._absent = dict.fromkeys(filter(self._check_absent, away))
        if any(map(self._has_jobs_of, self._absent)):
            self._absent_check_at = now + ABSENT_CHECK_S
            self._engine.set_alarm(self._absent_check_at)

    def _has_jobs_of(self, node_id: NodeId) -> bool:
        has_loans = any(worker.loans for worker in self.post.partner(node_id).workers)
        return has_loans or node_id in self.keeper.by_owner or bool(self.borrower.loans_of(node_id))

    def tick(self, now: float) -> None:
        engine = self._engine
        self.table.tick(now)
        self.borrower.tick(now)
        for partner in [*self.post.partners.values()]:
            if partner.resync_at < inf and self.post.is_linked(partner.node):
                if now >= partner.resync_at:
                    self._resync(partner, is_answer=False)
                engine.set_alarm(partner.resync_at)
        if now >= self._absent_check_at:
            self._absent_check_at = -inf
        else:
            engine.set_alarm(self._absent_check_at)
        if now >= self.table.backups_due_at:
            self.backups.send()
        engine.set_alarm(self.table.backups_due_at)
        self._has_news = True
        self.advance()

    def recover(self) -> None:
        """After an interrupt, restore the indexes, and have all nodes repeat their state."""
        self._is_advancing = False
        self.table.rebuild()
        self.borrower.recover()
        for node_id in self.post.partners:
            self.post.on_dropped(node_id)

    # ---------------------------------------------------------------- closing

    def begin_close(self, *, has_had_worker: bool) -> None:
        """Give back all loans, and begin to hand the jobs over. `hand_over.is_done` ends that."""
        post = self.post
        self._sender.seal()
        post.is_closing = self.is_in_use = self._has_news = True
        self.borrower.give_all_back()
        if has_had_worker:  # any peer may have sent it a job that has yet to arrive
            self.hand_over.await_lenders([post.partner(x) for x in sorted(self._sender.bound)])
        for partner in [*post.partners.values()]:
            if partner.node != post.me:
                post.sync(partner)
        self.table.to_review.update(
            dict.fromkeys([x for x in self.table.queues.values() if x.count])
        )

    def end_waits(self) -> None:
        """End the waits of all callers, also if the node has failed before it could close."""
        self.post.is_closing = True
        self.limit.advance(self._publish)
        for job in [*self.table.jobs.values()]:
            self.table.withdraw(job)

    def take_remaining(self) -> list[Job]:
        """Return the jobs that no other node has adopted. The caller must save or report them."""
        table = self.table
        for owner in [*self.keeper.by_owner]:
            self.keeper.adopt_from_lost(owner, lambda _queue: True)
        for partner in self.post.partners.values():
            self.hand_over.forget_asked(partner)
        remaining = []
        for job in [*table.jobs.values()]:
            job.redelivered |= job.worker is not None or job.keeper is not None
            if not table.withdraw(job):
                remaining.append(job)
        copies = [job.copy() for job in remaining]
        for job, copy in zip(remaining, copies, strict=True):
            copy.is_saved, job.is_saved = job.is_saved, False
        table.remove(remaining)
        return copies


def _by_client(segments: list[Segment]) -> list[tuple[msg.Envelope, bool, list[int]]]:
    """Join the segments of each envelope, as far as that keeps the order for each client.

    An owner takes turns among its workers, so a segment often has a single job. Each result has an
    envelope, whether its client is a member, and the indexes of its rows.
    """
    joined: list[tuple[msg.Envelope, bool, list[int]]] = []
    latest: dict[str, tuple[msg.Envelope, list[int]]] = {}
    for to, start, end, clients in segments:
        previous, rows = latest.get(to.client) or (None, [])
        if previous is not to:
            rows = []
            latest[to.client] = to, rows
            joined.append((to, bool(clients), rows))
        if end - start == 1:
            rows.append(start)
        else:
            rows += range(start, end)
    return joined
