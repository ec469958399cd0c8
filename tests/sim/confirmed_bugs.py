"""Bugs that can be planted in the delivery of confirmed messages."""

from itertools import count

import pytest
from msgspec.structs import replace

from crdtpubsub._protocol.delivery.buffers.held import Held
from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.buffers.queues import Queues
from crdtpubsub._protocol.delivery.buffers.streams import Stream
from crdtpubsub._protocol.delivery.responses.questions import Questions
from crdtpubsub._protocol.engine.effects import Resume
from crdtpubsub._protocol.engine.messaging.accounting import Inbound
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.wire.messages import RESENT
from crdtpubsub.sim.process import Process


def received_count_forgotten_with_the_link(patch: pytest.MonkeyPatch) -> None:
    plain = Inbound.record_frame

    def record_frame(self, sender, link, seq, part):
        if sender in self._last and self._last[sender][0] < link:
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
    plain = Process.on_hold

    def on_hold(self, effect):
        plain(self, effect)
        if isinstance(effect, Resume):
            questions = self.dispatcher.questions
            for question in [x for x in questions.open.values() if x.owner == effect.node_id]:
                questions.settle(question, Outcome.DELIVERED, 1)

    patch.setattr(Process, "on_hold", on_hold)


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
