"""Leaves each job with one owner when a node returns whose jobs others have adopted.

Otherwise both owners would lend the whole backlog. After its `Resync`, the node *reclaims* them:

    adopter     `AdoptionReport`   names the waiting ones, and the unread ones once it has recalled
                                   them. It keeps those that run, and reports their end
    returning   `Reclaim`          names those that it still owns, and takes the adopter as keeper
    adopter                        *yields* those that still wait: they become backups

So each job stays on two nodes. A node never yields a job that it has reclaimed, so two owners
cannot yield to each other. Both pause their lending until the reports can have arrived.
"""

from collections.abc import Iterable

from crdtpubsub._protocol.delivery.jobs.keeper import Keeper
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.post import Post
from crdtpubsub._protocol.delivery.jobs.queue import JobQueue, OwnedJob, Partner
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from crdtpubsub._protocol.wire.messages import AdoptionReport, Reclaim
from crdtpubsub.names import NodeId


class Reunion:
    def __init__(self, post: Post, table: JobTable, lender: Lender, keeper: Keeper) -> None:
        self._post = post
        self._table = table
        self._lender = lender
        self._keeper = keeper

    def _owned(self, ids: Iterable[int]) -> list[OwnedJob]:
        return [*filter(None, map(self._table.jobs.get, ids))]

    # ---------------------------------------------------------------- the returning node

    def suspect_adoption(self, keeper: Partner) -> None:
        """Note that a node has missed this one for so long that it may adopt its backups."""
        for job in self._owned(keeper.possible_backups):
            job.redelivered = True

    def await_reports(self, queues: Iterable[JobQueue]) -> None:
        """Pause the lending from each queue with a waiting job that may have run elsewhere."""
        for queue in queues:
            if queue.waiting and any(job.redelivered for job in queue.waiting_jobs()):
                queue.lends_at = self._post.clock() + self._post.reports_s()

    def on_report(self, adopter: Partner, report: AdoptionReport) -> None:
        table = self._table
        self._lender.on_finished(report.finished)
        jobs = self._owned(report.waiting)
        jobs = [job for job in jobs if not self._lender.is_leaving(table.queue(job.queue))]
        for job in jobs:
            job.redelivered = job.is_reclaimed = True
            table.set_keeper(job, adopter)
        if jobs:
            self._post.send(adopter.node, Reclaim(tuple([job.id for job in jobs])))

    # ---------------------------------------------------------------- the adopter

    def on_return(self, owner: NodeId) -> None:
        jobs = [job for job in self._table.jobs.values() if job.former_owner == owner]
        self.report_waiting(jobs)
        unread = [x for x in jobs if x.worker is not None and x.id not in x.worker.started]
        self._lender.recall(unread)

    def report_waiting(self, jobs: Iterable[OwnedJob]) -> None:
        post = self._post
        until = post.clock() + post.reports_s()
        by_owner: dict[NodeId, list[int]] = {}
        for job in jobs:
            owner = job.former_owner
            if owner is not None and post.is_linked(owner) and self._can_yield(job):
                by_owner.setdefault(owner, []).append(job.id)
                self._table.queues[job.queue].lends_at = until
        for owner, ids in by_owner.items():
            post.send(owner, AdoptionReport(waiting=tuple(ids)))

    def on_reclaim(self, owner: NodeId, reclaim: Reclaim) -> None:
        adopted = [job for job in self._owned(reclaim.ids) if job.former_owner == owner]
        if jobs := [*filter(self._can_yield, adopted)]:
            self._keeper.keep(owner, [job.copy() for job in jobs])
            self._table.remove(jobs)

    def _can_yield(self, job: OwnedJob) -> bool:
        """Return whether this node may transfer the ownership of a job to its former owner."""
        is_lent = job.worker is not None
        return not (is_lent or job.is_reclaimed or self._post.is_closing)
