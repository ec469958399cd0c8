"""Bugs that can be planted in the delivery of confirmed messages."""

from __future__ import annotations

from itertools import count

import pytest
from msgspec.structs import replace

from crdtpubsub._protocol.delivery.buffers.held import Held
from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.buffers.queues import Queues
from crdtpubsub._protocol.delivery.buffers.streams import Stream
from crdtpubsub._protocol.delivery.responses.questions import Questions
from crdtpubsub._protocol.engine.effects import Cause
from crdtpubsub._protocol.engine.legacy.confirmed_receiver import ConfirmedReceiver
from crdtpubsub._protocol.engine.legacy.confirmed_sender import ConfirmedSender
from crdtpubsub._protocol.engine.messaging.accounting import Inbound
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.wire.messages import RESENT, Addressed, Answers, Terms
from crdtpubsub.names import NodeId


def received_count_forgotten_with_the_link(patch: pytest.MonkeyPatch) -> None:
    plain = Inbound.record_frame

    def record_frame(self, sender, link, seq, part):
        if self.is_new_link(sender, link):
            self._accounted.pop(sender, None)
        return plain(self, sender, link, seq, part)

    patch.setattr(Inbound, "record_frame", record_frame)


def received_count_forgotten_at_a_purge(patch: pytest.MonkeyPatch) -> None:
    plain = Inbound.forget

    def forget(self, sender):
        self._accounted.pop(sender, None)
        plain(self, sender)

    patch.setattr(Inbound, "forget", forget)


def resent_flag_ignored(patch: pytest.MonkeyPatch) -> None:
    plain = Inbound.begin

    def begin(self, header):
        return plain(self, replace(header, flags=header.flags & ~RESENT))

    patch.setattr(Inbound, "begin", begin)


def late_frames_delivered(patch: pytest.MonkeyPatch) -> None:
    plain = Inbound.record_frame
    patch.setattr(Inbound, "record_frame", lambda *arguments: (False, plain(*arguments)[1]))


def new_link_reported_as_delivery(patch: pytest.MonkeyPatch) -> None:
    def before_resume(self, node_id):
        for question in [x for x in self.open.values() if x.owner == node_id]:
            self.settle(question, Outcome.DELIVERED, 1)

    patch.setattr(Questions, "before_resume", before_resume)


def sequence_reused_after_re_admission(patch: pytest.MonkeyPatch) -> None:
    plain = Queues.resume

    def resume(self, node_id):
        if (stream := self.outbound.stream(node_id)).gaps:  # the node had been given up
            stream.next_number = 0
        plain(self, node_id)

    patch.setattr(Queues, "resume", resume)


def question_number_reused_after_a_timeout(patch: pytest.MonkeyPatch) -> None:
    plain = Questions.give_up

    def give_up(self, question):
        plain(self, question)
        if not self.open:
            self.next_number = count(question.number).__next__

    patch.setattr(Questions, "give_up", give_up)


def unanswered_message_called_refused(patch: pytest.MonkeyPatch) -> None:
    def give_up(self, question):
        if not self._refuse_if_unsent(question):
            self.settle(question, Outcome.REFUSED_NO_LINK)

    patch.setattr(Questions, "give_up", give_up)


def sent_message_withdrawn(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Held, "_index_of_first_unsent", lambda _: 0)


def messages_in_flight_dropped_with_the_link(patch: pytest.MonkeyPatch) -> None:
    plain = Outbox.suspend

    def suspend(self):
        self._forget_in_flight()
        self.stream.in_flight = 0
        return plain(self)

    patch.setattr(Outbox, "suspend", suspend)


def resend_request_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Outbox, "_resend", lambda *_: None)


def resent_in_reverse(patch: pytest.MonkeyPatch) -> None:
    plain = Outbox.suspend
    patch.setattr(Outbox, "suspend", lambda self: plain(self)[::-1])


def answers_dropped_with_the_hold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Stream, "keep_responses", lambda *_: None)


def answers_forgotten_too_early(patch: pytest.MonkeyPatch) -> None:
    plain = ConfirmedReceiver.tick

    def tick(self: ConfirmedReceiver) -> None:
        plain(self)
        for table in self._tables.values():
            table.answers.clear()
            table.order.clear()

    patch.setattr(ConfirmedReceiver, "tick", tick)


def duplicates_not_recognised(patch: pytest.MonkeyPatch) -> None:
    plain = ConfirmedReceiver.take

    def take(self: ConfirmedReceiver, question: Addressed, sender: NodeId) -> bool:
        table = self._table_of_frame
        if table is not None and table.answers.pop(question.counter, None) is not None:
            table.order.remove(question.counter)
        return plain(self, question, sender)

    patch.setattr(ConfirmedReceiver, "take", take)


def done_ones_delivered(patch: pytest.MonkeyPatch) -> None:
    plain = ConfirmedReceiver.take

    def take(self: ConfirmedReceiver, question: Addressed, sender: NodeId) -> bool:
        if self._table_of_frame is not None:
            self._table_of_frame.lowest = 0
        return plain(self, question, sender)

    patch.setattr(ConfirmedReceiver, "take", take)


def delivery_reported_too_early(patch: pytest.MonkeyPatch) -> None:
    """Bug: on a new link, treat publications that the owner has not listed as delivered."""
    plain = ConfirmedSender.answers

    def answers(
        self: ConfirmedSender, said: Answers, sender: NodeId, now: float, *, late: bool
    ) -> None:
        owner = self._owners.get(sender)
        if said.stamp and owner is not None and owner.open:
            first, last = min(owner.open), max(owner.open)
            said = replace(said, ranges=((first, last - first + 1, 1),))
        plain(self, said, sender, now, late=late)

    patch.setattr(ConfirmedSender, "answers", answers)


def counter_reused_after_re_admission(patch: pytest.MonkeyPatch) -> None:
    plain = ConfirmedSender.purged

    def purged(self: ConfirmedSender, node_id: NodeId, cause: Cause) -> None:
        plain(self, node_id, cause)
        self._next_counter = 1

    patch.setattr(ConfirmedSender, "purged", purged)


def table_id_ignored(patch: pytest.MonkeyPatch) -> None:
    """Bug: both sides ignore the table id. Either side's check alone would be enough."""
    plain, heard = ConfirmedReceiver.terms, ConfirmedSender.answers

    def terms(
        self: ConfirmedReceiver, said: Terms, sender: NodeId, now: float, *, late: bool
    ) -> None:
        if said.table:
            said = replace(said, table=self._table(sender).id)
        plain(self, said, sender, now, late=late)

    def answers(
        self: ConfirmedSender, said: Answers, sender: NodeId, now: float, *, late: bool
    ) -> None:
        owner = self._owners.get(sender)
        if owner is not None and owner.table:
            said = replace(said, table=owner.table)
        heard(self, said, sender, now, late=late)

    patch.setattr(ConfirmedReceiver, "terms", terms)
    patch.setattr(ConfirmedSender, "answers", answers)
