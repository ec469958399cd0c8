"""Leaves each job with one owner when a node returns whose jobs others have adopted.

Otherwise both owners would lend the whole backlog. The returning node *reclaims* its jobs:

    adopter     `Resync`    lists the jobs that it has adopted from that node, and the finished ones
    returning   `Reclaim`   names those that it still owns, once another node has each of them
    adopter                 forgets them and recalls their loans, but keeps those that run

Until the adopters have had `RECONNECT_S` to report, the returning node lends none of those jobs.
A node never yields a job that it has reclaimed, so two owners cannot yield to each other.
"""

from typing import Final

from crdtpubsub._protocol.delivery.jobs.backups import BackupSender
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.post import Post
from crdtpubsub._protocol.delivery.jobs.queue import OwnedJob
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from crdtpubsub._protocol.wire.messages import Reclaim
from crdtpubsub.names import NodeId

RECONNECT_S: Final = 2.0
"""After an outage, the nodes have this long to report their finished jobs."""


class Reunion:
    def __init__(self, post: Post, table: JobTable, lender: Lender, backups: BackupSender) -> None:
        self.to_reclaim: dict[NodeId, tuple[float, list[OwnedJob]]] = {}  # by adopter; since when
        self._post = post
        self._table = table
        self._lender = lender
        self._backups = backups

    # ---------------------------------------------------------------- the returning node

    def await_reports(self) -> None:
        """Pause the lending from each queue with a waiting job that may have run elsewhere."""
        until = self._post.clock() + RECONNECT_S
        for queue in self._table.queues.values():
            if queue.waiting and any(job.redelivered for job in queue.waiting_jobs()):
                queue.lends_at = until

    def on_adopted(self, adopter: NodeId, ids: tuple[int, ...]) -> None:
        if jobs := [*filter(None, map(self._table.jobs.get, ids))]:
            for job in jobs:
                job.redelivered = True
            self.to_reclaim[adopter] = self._post.clock(), jobs

    def advance(self) -> None:
        for adopter, (since, jobs) in [*self.to_reclaim.items()]:
            self._backups.send(until=since)
            if self._backups.awaited(since):
                continue
            del self.to_reclaim[adopter]
            reclaimed = [*filter(self._can_reclaim, jobs)]
            for job in reclaimed:
                job.is_reclaimed = True
            self._post.send(adopter, Reclaim(tuple([job.id for job in reclaimed])))

    def _can_reclaim(self, job: OwnedJob) -> bool:
        table = self._table
        return table.jobs.get(job.id) is job and not self._lender.is_leaving(table.queue(job.queue))

    # ---------------------------------------------------------------- the adopter

    def adopted_from(self, owner: NodeId) -> tuple[int, ...]:
        return tuple([job.id for job in self._table.jobs.values() if job.former_owner == owner])

    def on_reclaim(self, owner: NodeId, reclaim: Reclaim) -> None:
        jobs = filter(None, map(self._table.jobs.get, reclaim.ids))
        self._lender.forget(
            [x for x in jobs if x.former_owner == owner and not (x.is_reclaimed or _runs(x))]
        )


def _runs(job: OwnedJob) -> bool:
    return job.worker is not None and job.id in job.worker.started
