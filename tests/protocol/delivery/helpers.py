"""Outboxes and counters without a `Sender`, and a check of the tables of jobs."""

from collections.abc import Iterable

from crdtpubsub._protocol.delivery.buffers.budget import Budget
from crdtpubsub._protocol.delivery.buffers.entry import MESSAGES, QueueEntry
from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.buffers.streams import Outbound
from crdtpubsub._protocol.delivery.buffers.window import SendWindow
from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, Job
from crdtpubsub._protocol.delivery.jobs.service import Jobs


def publication(record: bytes) -> QueueEntry:
    return QueueEntry(record, MESSAGES, messages=1, publications=1)


def gossip(record: bytes) -> QueueEntry:
    return QueueEntry(record)


def unreported_outbound() -> Outbound:
    return Outbound(lambda _report: None)


def unbound_outbox(
    bytes_max: int,
    credit_bytes: int,
    *,
    outbound: Outbound | None = None,
    budget: Budget | None = None,
) -> Outbox:
    """Return an outbox whose budget is unlimited by default."""
    budget = Budget(1 << 62) if budget is None else budget
    window = SendWindow(credit_bytes)
    return Outbox(bytes_max, window, outbound or unreported_outbound(), budget)


def check_job_tables(jobs: Jobs) -> None:
    """Check that the indexes, and the sums that enforce the limits, equal their recomputation."""
    table = jobs.table
    owned = table.jobs.values()
    backups = [job for kept in jobs.keeper.by_owner.values() for job in kept.values()]
    without_requests = [job for job in owned if job.queue.group]
    assert table.published_bytes + table.adopted_bytes == _bytes_of(without_requests)
    assert jobs.keeper.size_bytes == _bytes_of(backups)
    for queue in table.queues.values():
        assert queue.size_bytes == _bytes_of([job for job in owned if job.queue == queue.name])
        assert queue.waiting == len(queue.waiting_jobs())
        for worker in queue.workers.values():
            assert all(table.jobs[job_id].worker is worker for job_id in worker.loans)


def _bytes_of(jobs: Iterable[Job]) -> int:
    return sum(job.size_bytes + JOB_BYTES for job in jobs)
