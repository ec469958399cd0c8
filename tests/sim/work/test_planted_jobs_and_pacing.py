"""Random clusters detect these bugs in the jobs and in the pacing of the engine."""

import pytest

from crdtpubsub._protocol.delivery.jobs.keeper import Keeper
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from crdtpubsub._protocol.delivery.pacing.granter import Granter
from crdtpubsub._protocol.delivery.pacing.grants import Grants
from crdtpubsub.sim.checks import Violation
from tests.sim.worlds.jobs import run_jobs
from tests.sim.worlds.readers import run_readers


def owner_drops_a_refused_job(patch):
    def wait_or_refuse(self, queue, job, refusal):
        self._table.remove([job])

    patch.setattr(Lender, "_wait_or_refuse", wait_or_refuse)


def keeper_drops_what_it_adopts(patch):
    patch.setattr(Keeper, "own", lambda *_: None)


def repeat_is_not_marked(patch):
    plain = JobTable.retry

    def retry(self, job):
        job.redelivered = False
        plain(self, job)

    patch.setattr(JobTable, "retry", retry)


def slow_reader_counts_as_stalled(patch):
    patch.setattr(Granter, "_is_read", lambda *_: False)


def publisher_ignores_its_credit(patch):
    patch.setattr(Grants, "on_credit", lambda *_: None)


@pytest.mark.parametrize(
    ("plant", "run", "failure"),
    [
        pytest.param(owner_drops_a_refused_job, run_jobs, "it is lost", marks=pytest.mark.slow),
        pytest.param(keeper_drops_what_it_adopts, run_jobs, "it is lost", marks=pytest.mark.slow),
        (repeat_is_not_marked, run_jobs, "without `redelivered`"),
        (slow_reader_counts_as_stalled, run_readers, "overflows"),
        (publisher_ignores_its_credit, run_readers, "overflows"),
    ],
)
def test_random_worlds_detect_a_planted_bug(plant, run, failure, monkeypatch):
    """Most worlds detect these, so no seed is pinned."""
    plant(monkeypatch)
    with pytest.raises(Violation, match=failure):
        run_all(run, range(10))


def run_all(run, seeds):
    for seed in seeds:
        run(seed)
