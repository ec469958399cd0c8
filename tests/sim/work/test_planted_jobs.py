"""Random clusters detect each bug that is planted in `jobs/`."""

from typing import Final

import pytest

from crdtpubsub._protocol.delivery.jobs.backups import BackupSender
from crdtpubsub._protocol.delivery.jobs.borrower import Borrower
from crdtpubsub._protocol.delivery.jobs.keeper import Keeper
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.queue import Lane
from crdtpubsub._protocol.delivery.jobs.service import Jobs
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from tests.sim.pinned import Plant, cases
from tests.sim.worlds.jobs import run_jobs


def owner_forgets_a_lent_job(patch: pytest.MonkeyPatch) -> None:
    plain = Lender.place

    def place(self, queue, job, blockers):
        plain(self, queue, job, blockers)
        self._sender.seal()
        if job.worker is not None and job.caller is None:
            self._table.remove([job])

    patch.setattr(Lender, "place", place)


def keeper_does_not_adopt(patch: pytest.MonkeyPatch) -> None:
    plain = Keeper.adopt_from_lost

    def adopt_from_lost(self, owner, is_due):
        self.drop_others(owner, wanted=())
        plain(self, owner, is_due)

    patch.setattr(Keeper, "adopt_from_lost", adopt_from_lost)


def finished_does_not_win_a_merge(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Borrower, "has_finished", lambda *_: False)


def recall_takes_a_started_job(patch: pytest.MonkeyPatch) -> None:
    plain = Borrower._take_back

    def take_back(self, ids):
        started = [x for x in ids if x in self._loans[x][0].desk.running]
        return plain(self, ids) + started

    patch.setattr(Borrower, "_take_back", take_back)


def no_backups(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BackupSender, "can_keep", lambda *_: False)


def closing_node_saves_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Jobs, "take_remaining", lambda _self: [])


def newest_waiting_job_goes_first(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Lane, "first", property(lambda self: max(self.jobs(), key=lambda job: job.id)))


def withdrawn_job_keeps_waiting(patch: pytest.MonkeyPatch) -> None:
    def withdraw(self, job, refusal=None):
        if job.caller is not None and job.queue.group:
            self.settle(job, refusal or self._refusal_of(job))
            return True
        return plain(self, job, refusal)

    plain = JobTable.withdraw
    patch.setattr(JobTable, "withdraw", withdraw)


PLANTS: Final[tuple[tuple[Plant, str], ...]] = (
    (owner_forgets_a_lent_job, "it is lost|only one node has it"),
    (keeper_does_not_adopt, "it is lost"),
    (finished_does_not_win_a_merge, "has finished it before"),
    (recall_takes_a_started_job, "it runs again"),
    (no_backups, "only one node has it"),
    (closing_node_saves_nothing, "it is lost"),
    (newest_waiting_job_goes_first, "has overtaken it"),
    (withdrawn_job_keeps_waiting, "and delivered"),
)


@pytest.mark.parametrize(("plant", "failure"), cases(PLANTS, nightly=[x for x, _ in PLANTS[4:]]))
def test_random_worlds_detect_a_planted_bug(plant, failure, pinned):
    pinned(plant, run_jobs, failure)
