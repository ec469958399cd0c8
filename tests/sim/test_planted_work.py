"""Mutation tests for work sharing: the simulation must detect each planted bug."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

import pytest

from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.messaging.queue_groups import Grade, GroupMember, RoundRobin
from crdtpubsub.engine.messaging.routes import Router
from crdtpubsub.engine.replication import scopes
from crdtpubsub.links import receiver
from crdtpubsub.links.admission import Admission
from crdtpubsub.links.batch import OpenBatch
from crdtpubsub.links.confirmations import Confirmations
from crdtpubsub.links.questions import Questions
from crdtpubsub.links.ticket import Ticket
from crdtpubsub.names import NodeId
from crdtpubsub.sim import run_world
from crdtpubsub.wire.envelope import envelope_of
from tests.conftest import NIGHTLY
from tests.sim.test_planted_confirmed import duplicates_not_recognised

Plant = Callable[[pytest.MonkeyPatch], None]

WORLDS: Final = 40


def unknown_outcome_retried_elsewhere(patch: pytest.MonkeyPatch) -> None:
    plain = Confirmations.on_outcome

    def on_outcome(self, question, outcome, clients):
        if outcome is Outcome.UNKNOWN and question.group:
            outcome = Outcome.REFUSED_NOBODY
            question.ticket.deadline += 1.0
        plain(self, question, outcome, clients)

    patch.setattr(Confirmations, "on_outcome", on_outcome)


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


def full_queue_reported_as_delivered(patch):
    plain = receiver.answer_of
    patch.setattr(receiver, "answer_of", lambda took, full: plain(took or full, 0))


def delivery_reported_as_full_queue(patch):
    plain = receiver.answer_of
    patch.setattr(receiver, "answer_of", lambda took, full: plain(0, took or full))


def delivered_to_the_wrong_group(patch):
    plain = Router.clients_for

    def clients_for(self, to):
        others = [group for group, _ in self.route(to.channel).mine if group != to.group]
        if to.group and others:
            to = envelope_of(to.kind, to.scope, to.channel, to.client, others[0])
        return plain(self, to)

    patch.setattr(Router, "clients_for", clients_for)


def batch_sorted_by_kind(patch):
    plain = OpenBatch.by_link

    def by_link(self, count):
        return [(to, sorted(rows, key=lambda row: row[0].kind)) for to, rows in plain(self, count)]

    patch.setattr(OpenBatch, "by_link", by_link)


def withdrawn_message_still_sent(patch):
    patch.setattr(Admission, "withdraw", lambda *_: True)


def questions_never_time_out(patch):
    patch.setattr(Questions, "give_up", lambda *_: None)
    patch.setattr(Questions, "check_at", lambda *_: None)


def logged_message_called_unsent(patch):
    patch.setattr(Ticket, "logged", property(lambda _: False, lambda *_: None), raising=False)


PLANTS: Final[tuple[tuple[Plant, str], ...]] = (
    (unknown_outcome_retried_elsewhere, "a group got it twice|refused: .*, and delivered"),
    (batch_sorted_by_kind, "out of order"),
    (withdrawn_message_still_sent, "and delivered|twice|was handled"),
    (logged_message_called_unsent, "nothing was sent"),
    (questions_never_time_out, "never settled"),
    (round_robin_position_not_stored, "each got"),
    (round_robin_never_advances, "each got"),
    (suspect_graded_as_good, "a suspect"),
    (new_members_not_asked, "nobody is there to ask|no answer of"),
    (full_queue_reported_as_delivered, "said to be delivered|is said to have it"),
    (delivery_reported_as_full_queue, "got it twice|was handled|refused"),
    (delivered_to_the_wrong_group, "which was for"),
    (duplicates_not_recognised, "got it twice|was handled|delivered twice|two answers"),
)


@pytest.mark.parametrize(("plant", "failure"), PLANTS if NIGHTLY else PLANTS[1:3])
def test_planted_bug_is_noticed_by_simulated_work(
    plant: Plant, failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with_earlier_releases = range(3, 5 * WORLDS, 5)
    for seed in with_earlier_releases if plant is duplicates_not_recognised else range(WORLDS):
        summary = run_world(seed, work=True)
        if not summary.converged:
            assert re.search(failure, summary.failure), summary.failure
            return
    pytest.fail(f"{WORLDS} worlds did not notice {plant.__name__}")
