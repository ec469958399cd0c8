"""Rules about the messages that arrived, and about what their receipts said."""

import re
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Final

from tests.histories.history import Call, Delivery, History
from tests.histories.rules import Violations
from tests.histories.settings import ALL, NEWS

NOT_SENT: Final = re.compile(
    "nothing was sent|no member accepted|not carried out|no member was ask"
    "|none got the request|no member got it"
)
"""How the text of an error says that the message was not handled."""


def duplicate(history: History) -> Violations:
    """Enforces "A client never receives a message twice, even after a long pause", and "A request
    is handled at most once." `jobs.py` has the rules for jobs.
    """
    for call in history.calls("broadcast", "send", "request"):
        subscriptions = {delivery.subscription for delivery in call.deliveries}
        allowed = len(subscriptions) if call.operation == "broadcast" else 1
        if len(call.deliveries) > allowed:
            yield call.deliveries[-1].at, f"{', '.join(map(str, call.receivers))} received {call}"


def wrong_message(history: History) -> Violations:
    """Enforces "`publish` broadcasts a message to a channel"."""
    for process, received in history.invented:
        yield received.at, f"{process} received {received}, which was never sent"
    for subscription in history.subscriptions():
        for delivery in subscription.deliveries:
            call = delivery.call
            if not delivery.received.is_intact:
                yield delivery.at, f"{subscription} received a damaged {call}"
            elif not (subscription.is_addressed_by(call) or call.target in subscription.groups):
                yield delivery.at, f"{subscription} is not a receiver of {call}"


def wrong_order(history: History) -> Violations:
    """Enforces "One node's messages reach another node in the order in which you sent them"."""
    for subscription in history.subscriptions():
        messages = [each for each in subscription.deliveries if each.call.keeps_order]
        for late, first in _overtaken(messages, lambda call: call.process):
            yield late.at, f"{subscription} received {late.call} AFTER {first}"


def wrong_key_order(history: History) -> Violations:
    """Enforces "Other messages overtake a job that waits [...] So do later jobs, unless they have
    its key", for the jobs that have neither moved nor run again.
    """
    for subscription in history.subscriptions():
        jobs = filter(_is_at_owner_of_key, subscription.deliveries)
        for late, first in _overtaken(jobs, lambda call: (call.process, call.called.key)):
            if not late.call.wait_s or "delivered" in late.call.outcomes.values():
                yield late.at, f"{subscription} received {late.call} AFTER {first}"


def _is_at_owner_of_key(run: Delivery) -> bool:
    call = run.call
    if call.called.key is None or run.received.redelivered or not call.returned.has_members:
        return False
    return all(worker in call.chosen_workers for worker in call.receivers)


def _overtaken(
    deliveries: Iterable[Delivery], sequence_of: Callable[[Call], Hashable]
) -> Iterator[tuple[Delivery, Call]]:
    """Yield each delivery that follows a later call of its sequence, with that call."""
    newest: dict[Hashable, Call] = {}
    for delivery in deliveries:
        call = delivery.call
        previous = newest.setdefault(sequence_of(call), call)
        if call.precedes(previous):
            yield delivery, previous
        elif call.at > previous.at:
            newest[sequence_of(call)] = call


def wrong_reply(history: History) -> Violations:
    """Enforces "`request` sends data to one member of a channel, and returns that member's
    reply".
    """
    for call in history.calls("request"):
        if call.succeeded and call.returned.reply != [call.process.name, call.called.number]:
            yield call.at, f"{call} returned the reply to {call.returned.reply}"


def refused_but_arrived(history: History) -> Violations:
    """Enforces "A receipt reports for each receiving node whether the message was queued, held for
    later or refused", and "If a request fails, the error says whether the receiver may have handled
    it."
    """
    for call in history.calls("broadcast", "job", "send", "request"):
        is_accepted = call.returned.is_kept or call.held or "queued" in call.outcomes.values()
        may_move = call.operation == "job" and is_accepted
        for receiver in dict.fromkeys(call.receivers):
            is_refused = call.is_refused_by(receiver) and not may_move
            if is_refused or NOT_SENT.search(call.returned.text):
                yield call.at, f"{receiver} received {call}"


def delivered_but_missing(history: History) -> Violations:
    """Enforces, for the outcome `DELIVERED`: "The message is in the queues of clients"."""
    for call in history.calls("broadcast", "send", "request"):
        if call.operation == "broadcast" and call.target not in (ALL, NEWS) and not call.wait_s:
            continue  # the receipt of a sharded room can count a member that has just left
        for node, outcome in call.outcomes.items():
            is_reading = not node.was_aborted and any(
                each.is_addressed_by(call) or call.target in each.groups
                for each in node.subscriptions.values()
            )
            if outcome == "delivered" and is_reading and node not in call.receivers:
                yield call.at, f"{node} lacks {call}"


RULES: Final = (
    duplicate,
    wrong_message,
    wrong_order,
    wrong_key_order,
    wrong_reply,
    refused_but_arrived,
    delivered_but_missing,
)
