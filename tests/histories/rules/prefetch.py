"""Rules about where a job waits if the workers have a prefetch. `jobs.py` accounts for each job."""

from itertools import pairwise
from math import inf
from typing import Final

from tests.histories import records
from tests.histories.history import Call, History, Process, Subscription
from tests.histories.outages import READ_S, Outages
from tests.histories.rules import Violations
from tests.histories.settings import POOLS, PROPAGATION_S, RECONNECT_S


def exceeded_prefetch(history: History, outages: Outages) -> Violations:
    """Enforces "a worker's queue takes thousands of jobs in advance. `prefetch=N` limits that".

    Each worker has one reader. That asks for one more job while it waits, and a broadcast may
    arrive first. In a fault or a backlog, jobs may also arrive for each credit that has lapsed.
    """
    for worker in history.subscriptions():
        prefetch = worker.opened.prefetch
        if prefetch is None:
            continue
        for index, first in enumerate(worker.deliveries):
            # A recall may have removed jobs from the queue, but no broadcasts.
            read_next = worker.deliveries[index : index + first.received.queued]
            jobs = sum(each.call.target in POOLS for each in read_next)
            is_calm = outages.is_calm(first.at, first.at, RECONNECT_S)
            grants = 1 if is_calm else 1 + _lapsed_credits(worker.process)
            if jobs > grants * (prefetch + 1) and first.at < worker.left_at:
                yield first.at, f"{worker} with prefetch={prefetch} had queued {jobs} jobs"


def _lapsed_credits(process: Process) -> float:
    """A killed process has not recorded their number."""
    return max((each.credits_lapsed for each in process.all(records.Closing)), default=inf)


def job_waits_for_free_worker(history: History, outages: Outages) -> Violations:
    """Enforces "an idle worker takes over the unread jobs of a busy one", and the waiting ones.
    Without a fault, no worker idles for long while a job waits.
    """
    for call in history.calls("job", "request"):
        if call.target not in POOLS or not call.deliveries:
            continue
        read_at = min(each.at for each in call.deliveries)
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


RULES: Final = (exceeded_prefetch, job_waits_for_free_worker)
