"""What an operator sees of this node's jobs, and how they are purged.

The rule: each job is counted once in a cluster. Its owner counts it as unfinished, and its borrower
as running. A purge removes it where it is: at its owner, or from the queue of its worker.
"""

from collections import defaultdict
from collections.abc import Iterable
from heapq import nlargest

from crdtpubsub._protocol.delivery.jobs.job import Job
from crdtpubsub._protocol.delivery.jobs.service import Jobs
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.wire.limits import BUSY_WORKERS_MAX
from crdtpubsub._protocol.wire.messages import OTHER_QUEUES, BusyWorker, QueueName, QueueRow


def is_selected(name: QueueName, selection: QueueName) -> bool:
    """An empty field of `selection` matches any name. Requests have no group, and never match."""
    matches = [wanted in ("", actual) for wanted, actual in zip(selection, name, strict=True)]
    return bool(name.group) and all(matches)


def live_rows(engine: Engine, jobs: Jobs, selection: QueueName) -> list[QueueRow]:
    """Describe the queues that have jobs or workers on this node."""
    now = jobs.post.clock()
    rows = []
    owned = defaultdict[QueueName, list[float]](list)
    for job in jobs.table.jobs.values():
        owned[job.queue].append(job.since)
    for name, times in owned.items():
        rows.append(QueueRow(name, unfinished=len(times), oldest_ms=_in_ms(now - min(times))))
    for (name, client), times in jobs.borrower.runs().items():
        longest_ms = _in_ms(now - min(times))
        busy = BusyWorker(client, len(times), longest_ms)
        rows.append(QueueRow(name, running=len(times), longest_ms=longest_ms, busy=(busy,)))
    for scope, state in engine.replication.scopes.items():
        for channel in state.members.channels_of(engine.me):
            for group in state.members.grouped(engine.me, channel).values():
                rows.append(QueueRow(QueueName(scope, channel, group), workers=1))  # noqa: PERF401
    return [row for row in rows if is_selected(row.queue, selection)]


def _in_ms(seconds: float) -> int:
    return max(int(1000 * seconds), 0)


def by_queue(rows: Iterable[QueueRow], rows_max: int | None = None) -> list[QueueRow]:
    """Add up the rows of each queue. Beyond `rows_max`, the smallest ones become `OTHER_QUEUES`."""
    parts = defaultdict[QueueName, list[QueueRow]](list)
    for row in rows:
        parts[row.queue].append(row)
    totals = [_total(name, parts[name]) for name in sorted(parts)]
    if rows_max is None or len(totals) <= rows_max:
        return totals
    totals.sort(key=lambda row: row.unfinished + row.running + row.given_up, reverse=True)
    return [*totals[: rows_max - 1], _total(OTHER_QUEUES, totals[rows_max - 1 :])]


def _total(name: QueueName, rows: list[QueueRow]) -> QueueRow:
    busy = [worker for row in rows for worker in row.busy]
    return QueueRow(
        name,
        unfinished=sum([row.unfinished for row in rows]),
        oldest_ms=max([row.oldest_ms for row in rows]),
        given_up=sum([row.given_up for row in rows]),
        workers=sum([row.workers for row in rows]),
        running=sum([row.running for row in rows]),
        longest_ms=max([row.longest_ms for row in rows]),
        busy=tuple(nlargest(BUSY_WORKERS_MAX, busy, key=lambda worker: worker.longest_ms)),
    )


def purge(jobs: Jobs, name: QueueName, until: float) -> int:
    """Delete a queue's jobs that were published by then and do not run. Return their number."""

    def is_purged(job: Job) -> bool:
        return job.queue == name and job.since <= until

    table = jobs.table
    waiting = [job for job in table.jobs.values() if job.worker is None and is_purged(job)]
    for job in waiting:
        table.withdraw(job, Outcome.REFUSED_NOBODY)
    table.remove(waiting)
    return len(waiting) + jobs.borrower.discard_unread(is_purged)
