"""Mutation tests for work sharing: the simulation must detect each planted bug."""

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
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.table import JobTable
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.delivery.responses.questions import Questions
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import (
    Grade,
    GroupMember,
)
from crdtpubsub._protocol.engine.messaging.returns import PendingReturns
from crdtpubsub._protocol.engine.messaging.routes import Router
from crdtpubsub._protocol.engine.replication import scopes
from crdtpubsub._protocol.engine.replication.departed_members import DepartedMembers
from crdtpubsub._protocol.wire.messages import MESSAGE, REPLY
from crdtpubsub.names import NodeId
from tests.sim.confirmed_bugs import resent_flag_ignored
from tests.sim.pinned import Plant, cases, check_world


def unknown_outcome_called_refused(patch: pytest.MonkeyPatch) -> None:
    plain = JobTable.settle

    def settle(self, job, outcome):
        plain(self, job, Outcome.REFUSED_FULL if outcome is Outcome.UNKNOWN else outcome)

    patch.setattr(JobTable, "settle", settle)


def first_worker_gets_all_jobs(patch: pytest.MonkeyPatch) -> None:
    plain = Lender._candidates
    patch.setattr(Lender, "_candidates", lambda *x: sorted(plain(*x), key=lambda y: y.member))


def delivered_to_the_wrong_group(patch: pytest.MonkeyPatch) -> None:
    plain = Router.workers
    other = {"pack": "ship", "ship": "pack"}
    patch.setattr(Router, "workers", lambda self, name, x: plain(self, name, other.get(x, x)))


def refused_job_dropped(patch: pytest.MonkeyPatch) -> None:
    plain = Lender._wait_or_refuse

    def wait_or_refuse(self, queue, job, refusal):
        if job.worker is not None and job.caller is None:
            self._table.remove([job])
        else:
            plain(self, queue, job, refusal)

    patch.setattr(Lender, "_wait_or_refuse", wait_or_refuse)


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


PLANTS: Final[tuple[tuple[Plant, str], ...]] = (
    (batch_sorted_by_kind, "out of order"),
    (withdrawn_message_still_sent, "and delivered|twice|was handled"),
    (unknown_outcome_called_refused, "refused: .*, and delivered"),
    (logged_message_called_unsent, "nothing was sent|delivered twice"),
    (questions_never_time_out, "never settled"),
    (first_worker_gets_all_jobs, "each got"),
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
)


@pytest.mark.parametrize(("plant", "failure"), cases(PLANTS, nightly=[x for x, _ in PLANTS[2:]]))
def test_planted_bug_is_noticed_by_simulated_work(plant, failure, pinned):
    pinned(plant, partial(check_world, work=True), failure)


REVERTS: Final = (
    (draining_node_routes_by_channel_alone, 4, "the draining"),
    (held_message_called_unsent, 4, "nothing was sent"),
    (refused_job_dropped, 4, "lost without a report"),
)


@pytest.mark.parametrize(
    ("revert", "nodes", "failure"),
    cases(REVERTS, nightly=[held_message_called_unsent, refused_job_dropped]),
)
def test_reverted_fix_breaks_a_random_world(revert, nodes, failure, pinned):
    run = partial(check_world, work=True, partition=True, nodes=nodes)
    pinned(revert, run, failure, control=True)
