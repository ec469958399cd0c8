"""Passes received messages to local clients and callers, and answers them, for both drivers."""

from __future__ import annotations

from typing import Final

from crdtpubsub.engine.effects import Deliver, Invited
from crdtpubsub.engine.engine import Engine
from crdtpubsub.engine.messaging.outcome import answer_of, read_answer
from crdtpubsub.links.driver import Driver
from crdtpubsub.links.questions import Questions
from crdtpubsub.links.queues import STREAM_MESSAGES_MIN
from crdtpubsub.links.requests import Requests
from crdtpubsub.links.sender import Sender
from crdtpubsub.names import NodeId
from crdtpubsub.wire.envelope import ANSWER_ENVELOPE, NO_HEADERS
from crdtpubsub.wire.messages import ANSWER, CONFIRMED, MESSAGE, REPLY, REQUEST, Row

CONCURRENT_S: Final = 0.02
"""After a batch of calls, this node batches for so long. Frames sent singly would be answered
singly, and never merge again."""


class Receiver:
    """All methods require the lock."""

    def __init__(
        self,
        engine: Engine,
        sender: Sender,
        questions: Questions,
        requests: Requests,
        driver: Driver,
    ) -> None:
        self.answers_due = False  # the driver sends them before it wakes the readers
        self.concurrent_until = 0.0
        self._engine = engine
        self._sender = sender
        self._questions = questions
        self._requests = requests
        self._driver = driver

    def deliver(self, effect: Deliver) -> None:
        driver, peer, batch = self._driver, effect.sender, effect.batch
        age_ms = effect.waited_ms + effect.unread_ms
        answers: list[Row] = []
        answered, self._sender.response_due = 0, True
        if len(batch.numbers) >= STREAM_MESSAGES_MIN:
            self.concurrent_until = self._sender.clock() + CONCURRENT_S
        for segment in effect.segments:
            envelope, start, end, clients = segment
            if (kind := envelope.kind) == MESSAGE:
                if clients:
                    driver.deliver(peer, batch, segment, age_ms)
                continue
            for at in range(start, end):
                number, value = batch.numbers[at], batch.values[at]
                if kind == ANSWER:
                    self._questions.on_answer(peer, number, *read_answer(value))
                    answered = number
                    continue
                headers = batch.headers[at] if batch.headers else NO_HEADERS
                row = envelope, batch.payloads[at], headers, number, value
                if kind >= REPLY:
                    took, full = int(self._requests.on_reply(peer, row)), 0
                elif kind == REQUEST and effect.waited_ms > value:  # sent after its timeout
                    self._engine.counters["expired"] += 1
                    took = full = 0
                else:
                    took, full = driver.offer(peer, row, clients, age_ms)
                if kind == CONFIRMED or (kind == REQUEST and not took) or effect.legacy_counter:
                    answers.append(
                        (ANSWER_ENVELOPE, b"", NO_HEADERS, number, answer_of(took, full))
                    )
        if answered:
            stream = self._sender.sent.stream(peer)
            stream.answered = max(stream.answered, answered)
        if answers:
            self._answer(peer, answers, effect.legacy_counter)

    def on_invited(self, effect: Invited) -> None:
        row = ANSWER_ENVELOPE, b"", NO_HEADERS, effect.number, answer_of(effect.took, effect.full)
        self._answer(effect.sender, [row], effect.legacy_counter)

    def _answer(self, peer: NodeId, answers: list[Row], legacy_counter: int) -> None:
        if legacy_counter:
            *_, answer = answers[0]
            self._engine.legacy.receiver.answered(peer, legacy_counter, answer)
        else:
            self._sender.put_answers(peer, answers)
        if legacy_counter or self._sender.ready:
            self.answers_due = True
