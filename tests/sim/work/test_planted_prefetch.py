"""Mutation tests for workers with a prefetch: the simulation must detect each planted bug."""

from __future__ import annotations

from functools import partial
from typing import Final

import pytest

from crdtpubsub._protocol.delivery.prefetch.forwarder import Forwarder
from crdtpubsub._protocol.delivery.prefetch.hand_over import HandOvers
from crdtpubsub._protocol.delivery.prefetch.offers import Offers
from crdtpubsub._protocol.delivery.prefetch.pool import Pool
from crdtpubsub._protocol.delivery.prefetch.waiting import WaitingJobs
from crdtpubsub.sim.prefetch.workload import has_prefetch
from tests.sim.pinned import Plant, cases, check_world


def handed_over_job_keeps_waiting(patch: pytest.MonkeyPatch) -> None:
    plain = Forwarder.send

    def send(self, pool, jobs, member, *, ignores_prefetch=False):
        plain(self, pool, jobs, member, ignores_prefetch=ignores_prefetch)
        if ignores_prefetch and jobs[0].caller is None and not jobs[0].returned_by:
            jobs[0].returned_by += (self._engine.me,)  # only once
            self._put_back(jobs[0])

    patch.setattr(Forwarder, "send", send)


def freed_place_not_offered(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WaitingJobs, "on_place_freed", lambda *_: None)


def busy_worker_accepts_a_job(patch: pytest.MonkeyPatch) -> None:
    plain = Offers._take_place
    patch.setattr(Offers, "_take_place", lambda *arguments: plain(*arguments) or True)


def job_without_worker_dropped_silently(patch: pytest.MonkeyPatch) -> None:
    plain = WaitingJobs._lose

    def lose(self, pool, jobs):
        plain(self, pool, [job for job in jobs if job.caller is not None])

    patch.setattr(WaitingJobs, "_lose", lose)


def returned_job_waits_last(patch: pytest.MonkeyPatch) -> None:
    def add(self, job):
        self.deadline = min(self.deadline, job.deadline)
        self.jobs.append(job)
        self._count(job.size_bytes)

    patch.setattr(Pool, "add", add)


def withdrawn_job_keeps_waiting(patch: pytest.MonkeyPatch) -> None:
    plain = WaitingJobs.withdraw

    def withdraw(self, job):
        was_waiting = (pool := self._find(job.pool)) is not None and job in pool.jobs
        plain(self, job)
        if was_waiting:
            job.caller = None
            self.put_back(job)

    patch.setattr(WaitingJobs, "withdraw", withdraw)


def flush_hands_nothing_over(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HandOvers, "hand_over", lambda *_: None)


PLANTS: Final[tuple[tuple[Plant, str], ...]] = (
    (handed_over_job_keeps_waiting, "a group got it twice"),
    (freed_place_not_offered, "is free"),
    (busy_worker_accepts_a_job, "exceeds the prefetch"),
    (job_without_worker_dropped_silently, "lost jobs without a report"),
    (returned_job_waits_last, "was overtaken"),
    (withdrawn_job_keeps_waiting, "and delivered"),
    (flush_hands_nothing_over, "flushes, but keeps"),
)

NIGHTLY_CASES: Final = [
    pytest.param(*row, id=row[0].__name__, marks=pytest.mark.nightly) for row in PLANTS[2:]
]


@pytest.mark.parametrize(("plant", "failure"), [*cases(PLANTS[:2]), *NIGHTLY_CASES])
def test_planted_bug_is_noticed_by_simulated_workers(plant, failure, pinned):
    pinned(plant, partial(check_world, work=True), failure, seeds=filter(has_prefetch, range(300)))
