"""Gives each job a second node: a borrower on another node, or else a *keeper* with a copy.

The backups of a queue go to one keeper, so that they keep their order if it adopts them. Unlike
lending, this ignores keys and prefetch. A backup is dropped when its job ends, or once a borrower
has confirmed its loan.
"""

from collections import Counter
from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, in_records
from crdtpubsub._protocol.delivery.jobs.post import Post
from crdtpubsub._protocol.delivery.jobs.queue import JobQueue, OwnedJob, Partner
from crdtpubsub._protocol.delivery.jobs.table import BACKUP_AFTER_S, JobTable
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.wire.messages import Backups, Synced
from crdtpubsub.names import NodeId

WINDOW_BYTES: Final = 4 * 1024 * 1024
"""The most backups that are on their way to a node, so that they do not fill its send buffer."""

REFUSAL_S: Final = 10.0
"""A node that has refused backups gets none for this long."""
RETRY_S: Final = 1.0


class BackupSender:
    def __init__(self, engine: Engine, post: Post, table: JobTable) -> None:
        self._engine = engine
        self._post = post
        self._table = table
        self._without_keeper: dict[JobQueue, None] = {}
        self._retry_at = inf

    def on_peers_changed(self) -> None:
        if self._without_keeper or self._table.to_protect:
            self._seek_keepers_again()
            self._table.schedule_backups()

    def _seek_keepers_again(self) -> None:
        self._table.to_protect.update(self._without_keeper)
        self._without_keeper.clear()
        self._retry_at = inf

    def send(self, until: float = -inf) -> None:
        """Send the backups that are due. Have the loans of jobs up to `until` confirmed too."""
        table = self._table
        post = self._post
        table.backups_due_at = inf
        now = post.clock()
        if now >= self._retry_at:
            self._seek_keepers_again()
        for queue in [*table.to_protect]:
            keeper = self.keeper_of(queue) if queue.unprotected else None
            if keeper is not None:
                self._send_to(keeper, queue)
            elif queue.unprotected:
                self._without_keeper[queue] = None
                self._retry_at = min(self._retry_at, now + RETRY_S)
            if keeper is None or not queue.unprotected:
                del table.to_protect[queue]
        if table.to_protect or self._without_keeper:
            table.schedule_backups(min(self._retry_at - now, RETRY_S))
        for partner in post.partners.values():
            is_due = partner.needs_sync or _is_by(partner.shipment.oldest_since, until)
            if is_due and not partner.unconfirmed and partner.node != post.me:
                post.sync(partner)

    def can_keep(self, node_id: NodeId, scope: str) -> bool:
        if not (self._is_willing(node_id, scope) and self._engine.cluster.peers[node_id].linked):
            return False
        partner = self._post.partners.get(node_id)
        return partner is None or not self._post.is_silent(partner)

    def _is_willing(self, node_id: NodeId, scope: str) -> bool:
        """Return whether a visible peer would keep backups, if it had a link and answered."""
        peer = self._engine.cluster.peers.get(node_id)
        if peer is None or not peer.up or scope not in peer.info.scopes:
            return False
        partner = self._post.partners.get(node_id)
        if partner is None:
            return True
        return not partner.is_closing and self._post.clock() >= partner.refuses_until

    def _next_keepers(self, queue: JobQueue) -> list[NodeId]:
        """Return the keeper of a queue, or else the peers that may become it when they answer."""
        if (keeper := self.keeper_of(queue)) is not None:
            return [keeper.node]
        cluster = self._engine.cluster
        # As for messages, the wait for a link ends after `resume_s`.
        expected = [x for x in cluster.peers if self._post.is_linked(x) or cluster.is_held(x)]
        return [x for x in expected if self._is_willing(x, queue.name.scope) and cluster.may_run(x)]

    def keeper_of(self, queue: JobQueue) -> Partner | None:
        """Prefer a node with a worker, and then the oldest peer, which is no short script."""
        scope = queue.name.scope
        if queue.keeper is None or not self.can_keep(queue.keeper.node, scope):
            workers = [worker.node for worker in self._table.queue(queue.name).listed]
            nodes = [*workers, *self._engine.cluster.peers]
            node_id = next((x for x in nodes if self.can_keep(x, scope)), None)
            queue.keeper = None if node_id is None else self._post.partner(node_id)
        return queue.keeper

    def _send_to(self, keeper: Partner, queue: JobQueue) -> None:
        shipment = keeper.shipment
        room_bytes = WINDOW_BYTES - sum([x.backup_bytes for x in (shipment, *keeper.unconfirmed)])
        jobs: list[OwnedJob] = []
        while queue.unprotected and room_bytes > 0:
            job = next(iter(queue.unprotected.values()))
            self._table.set_keeper(job, keeper)
            jobs.append(job)
            room_bytes -= job.size_bytes + JOB_BYTES
            shipment.backup_bytes += job.size_bytes + JOB_BYTES
            shipment.oldest_since = min(shipment.oldest_since, job.since)
        now = self._post.clock()
        for records in in_records(jobs, self._post.record_bytes_max(keeper.node), now):
            self._post.send(keeper.node, Backups(queue.name, records), now)
        self._engine.counters["jobs_backed_up"] += len(jobs)

    def on_synced(self, partner: Partner, synced: Synced) -> None:
        table = self._table
        while partner.unconfirmed and partner.unconfirmed[0].id <= synced.id:
            for job in partner.unconfirmed.popleft().with_keeper:
                if job.worker is not None and job.worker.partner is partner:
                    table.set_keeper(job, None)
        partner.on_answered(self._post.clock())
        if synced.refused:
            self.on_refused(partner, [*filter(None, map(partner.backups.get, synced.refused))])
        if table.to_protect or partner.needs_sync:
            has_full_window = any(x.keeper is partner and x.unprotected for x in table.to_protect)
            table.schedule_backups(0.0 if has_full_window else BACKUP_AFTER_S)

    def on_refused(self, partner: Partner, jobs: list[OwnedJob]) -> None:
        partner.refuses_until = self._post.clock() + REFUSAL_S
        self.replace(jobs)

    def on_away(self, partner: Partner) -> None:
        """Back up the loans that stay with a node after `resume_s`. It may never have got them."""
        if partner.is_away:
            return
        partner.is_away = True
        for worker in partner.workers:
            for job in worker.loans.values():
                job.redelivered = True
                self._table.protect(job)

    def replace(self, jobs: list[OwnedJob]) -> None:
        """Find another keeper for these jobs."""
        for job in jobs:
            self._table.set_keeper(job, None)
            self._table.protect(job)

    def awaited(self, until: float) -> list[NodeId]:
        """Return the nodes that have yet to confirm a job which was published until then."""
        partners = self._post.partners.values()
        nodes = [x.node for x in partners if _is_by(x.oldest_unconfirmed, until)]
        for queue in self._table.to_protect | self._without_keeper:
            if any(job.since <= until for job in queue.unprotected.values()):
                nodes += self._next_keepers(queue)
        return nodes

    def count_unconfirmed(self, until: float) -> Counter[NodeId]:
        """Count the jobs that each of those nodes may lack."""
        awaited = {*self.awaited(until)}
        counts = Counter[NodeId]()
        for job in self._table.jobs.values() if awaited else ():
            worker = job.worker
            lent_to = None if worker is None or worker.node == self._post.me else worker.partner
            holder = job.keeper or lent_to or self._table.queues[job.queue].keeper
            if holder is not None and holder.node in awaited and job.since <= until:
                is_confirmed = (job.keeper or lent_to) and job.since < holder.oldest_unconfirmed
                counts[holder.node] += not is_confirmed
        return +counts

    def count_without_keeper(self, until: float) -> int:
        """Count the jobs that were published until then, and for which no keeper is available."""
        queues = self._table.to_protect | self._without_keeper
        jobs = [job for x in queues if self.keeper_of(x) is None for job in x.unprotected.values()]
        return sum([job.since <= until for job in jobs])

    def count_with_caller(self, until: float) -> Counter[NodeId]:
        """Count the confirmed jobs that await the answer of a peer. They get no backup.

        A job that waits for a worker with a prefetch is omitted: that takes until others have run.
        """
        table = self._table
        counts = Counter[NodeId]()
        for job in table.confirmed_jobs():
            workers = table.queues[job.queue].listed
            awaits_free_worker = job.worker is None and any(x.has_prefetch for x in workers)
            if job.since <= until and not awaits_free_worker:
                counts[table.node_for(job)] += 1
        del counts[self._post.me]
        return counts


def _is_by(since: float, until: float) -> bool:
    """`since` is infinite if there is no such job."""
    return since <= until and since < inf
