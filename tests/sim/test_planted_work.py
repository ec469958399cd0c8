"""Mutation tests for work sharing: the simulation must detect each planted bug."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import pytest

from crdtpubsub.engine.engine import Engine
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.messaging.queue_groups import Grade, GroupMember, RoundRobin
from crdtpubsub.engine.messaging.queue_groups_confirmed import ConfirmedGroups, _Pick
from crdtpubsub.engine.messaging.routes import Router
from crdtpubsub.engine.replication import scopes
from crdtpubsub.engine.replication.scopes import ScopeState
from crdtpubsub.names import NodeId
from crdtpubsub.sim import run_world
from crdtpubsub.wire.messages import Addressed, Publication
from tests.sim.test_planted_confirmed import duplicates_not_recognised

Plant = Callable[[pytest.MonkeyPatch], None]

WORLDS: Final = 40


def unknown_outcome_retried_elsewhere(patch: pytest.MonkeyPatch) -> None:
    plain = ConfirmedGroups._answer

    def answer(
        self: ConfirmedGroups, pick: _Pick, owner: NodeId, outcome: Outcome, clients: int
    ) -> None:
        if outcome is Outcome.UNKNOWN:
            outcome = Outcome.REFUSED_NOBODY
            pick.deadline = self._cluster.clock.monotonic + 1.0
        plain(self, pick, owner, outcome, clients)

    patch.setattr(ConfirmedGroups, "_answer", answer)


def round_robin_position_not_stored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RoundRobin, "took", lambda *_: None)


def round_robin_never_advances(patch: pytest.MonkeyPatch) -> None:
    plain = RoundRobin.took

    def took(self: RoundRobin, channel: str, group: str, member: GroupMember) -> None:
        if (channel, group) not in self._last:
            plain(self, channel, group, member)

    patch.setattr(RoundRobin, "took", took)


def suspect_graded_as_good(patch: pytest.MonkeyPatch) -> None:
    plain = scopes._grade_of

    def grade_of(cluster: Cluster, owner: NodeId) -> Grade:
        grade = plain(cluster, owner)
        return Grade.GOOD if grade is Grade.DOUBTFUL else grade

    patch.setattr(scopes, "_grade_of", grade_of)


def new_members_not_asked(patch: pytest.MonkeyPatch) -> None:
    plain = Router.all_members
    first: dict[tuple[int, str], tuple[GroupMember, ...]] = {}

    def everybody(self: Router, channel: str) -> tuple[GroupMember, ...]:
        return first.setdefault((id(self), channel), plain(self, channel))

    patch.setattr(Router, "all_members", everybody)


def full_queue_reported_as_delivered(patch: pytest.MonkeyPatch) -> None:
    plain = Engine.answered

    def answered(self: Engine, sender: NodeId, counter: int, *, took: int, full: int) -> None:
        plain(self, sender, counter, took=took or full, full=0)

    patch.setattr(Engine, "answered", answered)


def delivery_reported_as_full_queue(patch: pytest.MonkeyPatch) -> None:
    """Bug: a delivery is reported as a full queue, so the next worker gets the job too."""
    plain = Engine.answered

    def answered(self: Engine, sender: NodeId, counter: int, *, took: int, full: int) -> None:
        plain(self, sender, counter, took=0, full=took or full)

    patch.setattr(Engine, "answered", answered)


def delivered_to_the_wrong_group(patch: pytest.MonkeyPatch) -> None:
    plain = ScopeState.clients_for

    def clients_for(self: ScopeState, publication: Publication | Addressed) -> tuple[str, ...]:
        if isinstance(publication, Addressed) and publication.group:
            for other, _ in self.router.route(publication.channel).mine:
                if other != publication.group:
                    publication = replace(publication, group=other)
        return plain(self, publication)

    patch.setattr(ScopeState, "clients_for", clients_for)


PLANTS: Final[tuple[tuple[Plant, str], ...]] = (
    (unknown_outcome_retried_elsewhere, "a group got it twice|refused: .*, and delivered"),
    (round_robin_position_not_stored, "each got"),
    (round_robin_never_advances, "each got"),
    (suspect_graded_as_good, "a suspect"),
    (new_members_not_asked, "nobody is there to ask|no answer of"),
    (full_queue_reported_as_delivered, "said to be delivered|is said to have it"),
    (delivery_reported_as_full_queue, "got it twice|was handled|refused"),
    (delivered_to_the_wrong_group, "which was for"),
    (duplicates_not_recognised, "got it twice|was handled|delivered twice|two answers"),
)


@pytest.mark.nightly
@pytest.mark.parametrize(("plant", "failure"), PLANTS, ids=[p.__name__ for p, _ in PLANTS])
def test_planted_bug_is_noticed_by_simulated_work(
    plant: Plant, failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    for seed in range(WORLDS):
        summary = run_world(seed, work=True)
        if not summary.converged:
            assert re.search(failure, summary.failure), summary.failure
            return
    pytest.fail(f"{WORLDS} worlds did not notice {plant.__name__}")
