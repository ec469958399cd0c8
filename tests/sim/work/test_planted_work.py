"""Mutation tests for work sharing: the simulation must detect each planted bug."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Final

import pytest

from crdtpubsub._protocol.delivery import receiver
from crdtpubsub._protocol.delivery.buffers.admission import Admission
from crdtpubsub._protocol.delivery.buffers.batch import OpenBatch
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.dispatcher import Dispatcher
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.delivery.responses.confirmations import Confirmations
from crdtpubsub._protocol.delivery.responses.questions import Questions
from crdtpubsub._protocol.delivery.routing.jobs import Jobs
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import (
    Grade,
    GroupMember,
    RoundRobin,
    rotated,
)
from crdtpubsub._protocol.engine.messaging.returns import PendingReturns
from crdtpubsub._protocol.engine.messaging.routes import Router
from crdtpubsub._protocol.engine.replication import scopes
from crdtpubsub._protocol.engine.replication.departed_members import DepartedMembers
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import MESSAGE, REPLY
from crdtpubsub.names import NodeId
from tests.sim.confirmed_bugs import resent_flag_ignored
from tests.sim.pinned import Plant, cases, check_world


def unknown_outcome_retried_elsewhere(patch: pytest.MonkeyPatch) -> None:
    plain = Confirmations.on_outcome

    def on_outcome(self, question, outcome, clients):
        if outcome is Outcome.UNKNOWN and question.group:
            outcome = Outcome.REFUSED_NOBODY
            question.ticket.deadline += 1.0
        plain(self, question, outcome, clients)

    patch.setattr(Confirmations, "on_outcome", on_outcome)


def round_robin_position_not_stored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RoundRobin, "advance_past", lambda *_: None)


def round_robin_never_advances(patch: pytest.MonkeyPatch) -> None:
    plain = RoundRobin.advance_past

    def advance_past(self: RoundRobin, channel: str, group: str, member: GroupMember) -> None:
        if (channel, group) not in self._last:
            plain(self, channel, group, member)

    patch.setattr(RoundRobin, "advance_past", advance_past)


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
    plain = receiver.answer_row
    patch.setattr(receiver, "answer_row", lambda number, took, full: plain(number, took or full, 0))


def delivery_reported_as_full_queue(patch):
    plain = receiver.answer_row
    patch.setattr(receiver, "answer_row", lambda number, took, full: plain(number, 0, took or full))


def delivered_to_the_wrong_group(patch):
    plain = Router.clients_for

    def clients_for(self, to):
        others = [group for group, _ in self.route(to.channel).local_groups if group != to.group]
        if to.group and others:
            to = envelope_of(to.kind, to.scope, to.channel, to.client, others[0])
        return plain(self, to)

    patch.setattr(Router, "clients_for", clients_for)


def batch_sorted_by_kind(patch):
    _batch_sorted(patch, lambda row: row[0].kind)


def _batch_sorted(patch, key):
    plain = OpenBatch.by_link

    def by_link(self, count):
        return [(to, sorted(rows, key=key)) for to, rows in plain(self, count)]

    patch.setattr(OpenBatch, "by_link", by_link)


def withdrawn_message_still_sent(patch):
    patch.setattr(Admission, "withdraw", lambda *_, **__: True)


def questions_never_time_out(patch):
    patch.setattr(Questions, "give_up", lambda *_: None)
    patch.setattr(Questions, "tick", lambda *_: None)


def logged_message_called_unsent(patch):
    patch.setattr(Dispatcher, "_needs_replay_log", lambda *_: False)


def _rows_dropped(patch, is_dropped):
    plain = Sender.put
    patch.setattr(
        Sender,
        "put",
        lambda self, to, row, *more: is_dropped(row[0]) or plain(self, to, row, *more),
    )


def direct_message_dropped(patch):
    _rows_dropped(patch, lambda to: to.kind == MESSAGE and not to.channel)


def keyed_message_dropped(patch):
    _rows_dropped(
        patch, lambda to: to.kind == MESSAGE and to.channel and to.client and not to.group
    )


def rerouted_job_dropped(patch):
    patch.setattr(Jobs, "forward", lambda *_: True)


def replies_lead_their_batch(patch):
    _batch_sorted(patch, lambda row: row[0].kind != REPLY)


def refused_turn_still_sent(patch):
    plain = Admission.refuse

    def refuse(self, turn):
        plain(self, turn)
        if turn.refused and turn.on_refused is None and self._queues.has_buffer(turn.node_id):
            self._queues.add_unlimited(turn.node_id, turn.entry)

    patch.setattr(Admission, "refuse", refuse)


def draining_node_routes_by_channel_alone(patch):
    """The routing of c2cf8e1, which knows neither patterns nor `exclude`."""

    def on_leaving(self, rows):
        def clients_for(to):
            here = [
                (client, extra.group) for channel, client, _, extra in rows if channel == to.channel
            ]
            found = tuple(
                client for client, group in here if group == to.group or client == to.client
            )
            if to.group:
                return rotated(found, to.client)
            return tuple(client for client in found if to.client in ("", client))

        self.is_draining = True
        self._router = SimpleNamespace(clients_for=clients_for)

    patch.setattr(DepartedMembers, "on_leaving", on_leaving)


def held_message_called_unsent(patch):
    plain = Receipt.check
    patch.setattr(Receipt, "check", lambda self: plain(replace(self, held=())))


def acknowledgement_without_returns(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PendingReturns, "to", lambda _self, _publisher: None)
    patch.setattr(PendingReturns, "give_up", lambda *_: None)


def return_names_the_previous_message(patch: pytest.MonkeyPatch) -> None:
    plain = PendingReturns.add

    def add(self, publisher, to, first, count):
        return plain(self, publisher, to, max(first - 1, 0), count + 1)

    patch.setattr(PendingReturns, "add", add)


PLANTS: Final[tuple[tuple[Plant, str], ...]] = (
    (batch_sorted_by_kind, "out of order"),
    (withdrawn_message_still_sent, "and delivered|twice|was handled"),
    (unknown_outcome_retried_elsewhere, "a group got it twice|refused: .*, and delivered"),
    (logged_message_called_unsent, "nothing was sent|delivered twice"),
    (questions_never_time_out, "never settled"),
    (round_robin_position_not_stored, "each got"),
    (round_robin_never_advances, "each got"),
    (suspect_graded_as_good, "a suspect"),
    (new_members_not_asked, "nobody is there to ask|no answer of"),
    (full_queue_reported_as_delivered, "said to be delivered|is said to have it"),
    (delivery_reported_as_full_queue, "got it twice|was handled|refused"),
    (delivered_to_the_wrong_group, "which was for"),
    (resent_flag_ignored, "got it twice|was handled|delivered twice|two answers"),
    (direct_message_dropped, "lost without a report"),
    (keyed_message_dropped, "lost without a report"),
    (replies_lead_their_batch, "out of order"),
    (refused_turn_still_sent, "refused after waiting in line"),
    (acknowledgement_without_returns, "lost without a report"),
    (return_names_the_previous_message, "twice"),
)


NIGHTLY_CASES: Final = [
    pytest.param(*row, id=row[0].__name__, marks=pytest.mark.nightly) for row in PLANTS[2:]
]


@pytest.mark.parametrize(("plant", "failure"), [*cases(PLANTS[:2]), *NIGHTLY_CASES])
def test_planted_bug_is_noticed_by_simulated_work(plant, failure, pinned):
    pinned(plant, partial(check_world, work=True), failure)


REVERTS: Final = (
    (draining_node_routes_by_channel_alone, 4, "the draining"),
    (held_message_called_unsent, 4, "nothing was sent"),
    (rerouted_job_dropped, 4, "lost without a report"),
)


@pytest.mark.parametrize(("revert", "nodes", "failure"), cases(REVERTS))
def test_reverted_fix_breaks_a_random_world(revert, nodes, failure, pinned):
    run = partial(check_world, work=True, partition=True, nodes=nodes)
    pinned(revert, run, failure, control=True)
