"""Rules about where a job waits if the workers have a prefetch. `jobs.py` accounts for each job."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from tests.histories.history import Call, History, Subscription
from tests.histories.outages import READ_S, Outages
from tests.histories.rules import Violations
from tests.histories.settings import OUTBOX_BYTES, POOLS, PROPAGATION_S


def exceeded_prefetch(history: History, outages: Outages) -> Violations:
    """Enforces "A worker with `prefetch=N` accepts a job only while its queue holds fewer messages
    than N plus its waiting readers", except for a job that its publisher may have handed over.

    Each worker has one reader. While that is not waiting, no job has N messages ahead of it.
    """
    for worker in history.subscriptions():
        prefetch = worker.opened.prefetch
        if prefetch is None:
            continue
        excess: dict[Call, float] = {}
        for index, first in enumerate(worker.deliveries):
            for queued in worker.deliveries[index + prefetch : index + first.received.queued]:
                excess.setdefault(queued.call, first.at)
        for call, at in excess.items():
            if call.target in POOLS and not _may_be_handed_over(call, worker, at):
                yield at, f"{worker} with prefetch={prefetch} had queued {call}"


def _may_be_handed_over(job: Call, worker: Subscription, by: float) -> bool:
    """detailed-guarantees.md: "`flush`, `drain`, `close` and a normal exit hand the waiting jobs
    over", and so does "the leave of the publisher's own last one".
    """
    if worker.process is job.process and worker.left_at <= by:
        return True
    return any(
        call.operation in ("flush", "drain", "close") and call.at < by and job.at < call.ended_at
        for call in job.process.calls.values()
    )


def job_waits_for_free_worker(history: History, outages: Outages) -> Violations:
    """Enforces "A job that no worker accepts waits at its publisher, and goes to the first worker
    that becomes free or joins". Without a fault, no worker idles for long while a job waits.
    """
    for call in history.calls("job", "request"):
        if call.target not in POOLS or not call.deliveries:
            continue
        read_at = call.deliveries[0].at
        if read_at - call.at < READ_S or not outages.is_calm(call.at, read_at):
            continue
        for worker in history.subscriptions():
            if _is_known_worker(worker, call) and _longest_idle_s(worker, call, read_at) > READ_S:
                yield call.at, f"{worker} was idle, but {call} waited {read_at - call.at:.2f} s"
                break


def _is_known_worker(worker: Subscription, job: Call) -> bool:
    known_at = job.at - PROPAGATION_S
    if job.target not in worker.groups or worker.groups[job.target] > known_at:
        return False
    return worker.process is job.process or job.process.has_discovered(worker.process, known_at)


def _longest_idle_s(worker: Subscription, job: Call, read_at: float) -> float:
    until = min(read_at, worker.left_at)
    reads_at = [each.at for each in worker.deliveries if job.at < each.at < until]
    return max(later - earlier for earlier, later in pairwise([job.at, *reads_at, until]))


def may_find_full_buffer(call: Call) -> bool:
    """guide/work-queues.md: "Each group has a buffer of `outbox_bytes_max`. A full buffer refuses
    the job". Any earlier job that no worker has read yet may be in it.
    """
    sizes_bytes = [
        job.called.size_bytes
        for job in call.process.calls.values()
        if job.target == call.target and job.at <= call.at
        if not any(delivery.at < call.at for delivery in job.deliveries)
    ]
    return call.target in POOLS and sum(sizes_bytes) > OUTBOX_BYTES * 0.8


RULES: Final = (exceeded_prefetch, job_waits_for_free_worker)
