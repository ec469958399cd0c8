"""Rules about the messages that arrived."""

import re
from typing import Final

from tests.histories.history import MESSAGE_OPERATIONS, Call, Delivery, History, Subscription
from tests.histories.outages import Outages, near, sent_much
from tests.histories.rules import Violations
from tests.histories.settings import (
    ALL,
    FORMING_ROUND_TRIPS,
    IN_FLIGHT_S,
    NEWS,
    POOLS,
    RECONNECT_S,
    SETTLE_S,
    SHIFTS,
    is_sharded,
)

NOT_SENT: Final = re.compile(
    "nothing was sent|no member accepted|not carried out|no member was ask"
    "|none got the request|no member got it"
)
"""How the text of an error says that the message was not handled."""


def duplicate(history: History, outages: Outages) -> Violations:
    """Enforces "A client never receives a message twice, even after a long pause".

    guide/requests.md: "A request is handled at most once." `jobs.py` has the rules for jobs.
    """
    for call in history.calls("broadcast", "send", "request"):
        subscriptions = {delivery.subscription for delivery in call.deliveries}
        allowed = len(subscriptions) if call.operation == "broadcast" else 1
        if len(call.deliveries) > allowed:
            yield call.deliveries[-1].at, f"{', '.join(map(str, call.receivers))} received {call}"


def wrong_message(history: History, outages: Outages) -> Violations:
    """Enforces guide/messages.md: "`publish` broadcasts a message to a channel"."""
    for process, received in history.invented:
        yield received.at, f"{process} received {received}, which was never sent"
    for subscription in history.subscriptions():
        for delivery in subscription.deliveries:
            call = delivery.call
            if not delivery.received.is_intact:
                yield delivery.at, f"{subscription} received a damaged {call}"
            elif not (subscription.is_addressed_by(call) or _works_for(subscription, call.target)):
                yield delivery.at, f"{subscription} is not a receiver of {call}"


def _works_for(subscription: Subscription, channel: str) -> bool:
    """A worker of a pool may be killed before its `join` has returned."""
    return channel in subscription.groups or POOLS.get(channel) in subscription.opened.channels


def wrong_order(history: History, outages: Outages) -> Violations:
    """Enforces "One node's messages reach another node in the order in which you sent them", with
    the exceptions of rare-failures.md.
    """
    for subscription in history.subscriptions():
        newest: dict[str, Call] = {}
        for delivery in subscription.deliveries:
            call = delivery.call
            if delivery.received.redelivered or (call.operation == "job" and call.has_moved):
                continue  # a recalled job may also go to the front of a queue
            previous = newest.setdefault(call.process.name, call)
            if precedes(call, previous, outages) and not _may_be_rerouted(delivery, outages):
                yield delivery.at, f"{subscription} received {call} AFTER {previous}"
            if call.called.number > previous.called.number:
                newest[call.process.name] = call


def wrong_key_order(history: History, outages: Outages) -> Violations:
    """Enforces that one publisher's jobs of one key start in order while the key does not move."""
    for subscription in history.subscriptions():
        newest: dict[tuple[str, int], Call] = {}
        for delivery in subscription.deliveries:
            call, key = delivery.call, delivery.call.called.key
            if key is None or delivery.received.redelivered or call.has_moved:
                continue
            previous = newest.setdefault((call.process.name, key), call)
            is_confirmed = "delivered" in call.outcomes.values()
            is_placed = call.returned.has_members and (is_confirmed or not call.wait_s)
            if is_placed and call.ended_at < previous.at:
                yield delivery.at, f"{subscription} received {call} AFTER {previous}"
            if call.called.number > previous.called.number:
                newest[call.process.name, key] = call


def precedes(first: Call, second: Call, outages: Outages) -> bool:
    """Whether two calls of a process have a call order.

    Calls of one event loop have one even if they overlap, with this exception of rare-failures.md:
    "Calls with `after=` [...] calls that need a member list: on a new node, on one that has just
    found a running peer, or in a sharded scope". A call that waits for a reader has none either.
    """
    if first.ended_at < second.at:
        return True
    process = first.process
    if not process.started.is_asyncio or first.called.number >= second.called.number:
        return False
    if first.is_paced and first.target != second.target:
        return False
    needs_members = first.wait_s or first.called.key is not None
    if needs_members and outages.finds_running_peer(process, first.at, second.at):
        return False
    formed_at = process.started.at + FORMING_ROUND_TRIPS * outages.round_trip_s
    start_faults = near(outages.all + outages.seed_absences, process.started.at, formed_at)
    new_until = max([process.started.at, *[fault.at for fault in start_faults]])
    new_until = outages.caught_up_at(new_until) + SETTLE_S
    return first.at > new_until and not is_sharded(first.target) and not first.called.token


def _may_be_rerouted(delivery: Delivery, outages: Outages) -> bool:
    """Other messages overtake a job or request that waits at its owner, or moves."""
    call, worker = delivery.call, delivery.subscription.process
    if call.operation not in ("job", "request") or call.receiver is not None:
        return False
    if call.target in (*POOLS, *SHIFTS):  # no record shows whether another worker had it between
        return True
    if call.chosen_workers == [worker] and not call.wait_s:  # it waits for a link, or for room
        return not outages.is_calm(call.at, delivery.at, RECONNECT_S) or sent_much(
            call.process, call.at - IN_FLIGHT_S, call.at
        )
    if call.returned.is_kept and not call.chosen_workers:  # it waits for a first worker
        return True
    # The receipt does not name the first choice. A fault must have affected another worker.
    faults = near(outages.all + outages.endings, call.at, delivery.at)
    if is_sharded(call.target):
        faults = [fault for fault in faults if fault in outages.endings]
    return any(fault.process != worker.name for fault in faults)


def refused_but_arrived(history: History, outages: Outages) -> Violations:
    """Enforces "A receipt reports for each receiving node whether the message was queued, held for
    later or refused", and "If a request fails, the error says whether the receiver may have handled
    it."
    """
    for call in history.calls(*MESSAGE_OPERATIONS):
        for receiver in dict.fromkeys(call.receivers):
            is_refused = call.outcomes.get(receiver, "").startswith("refused")
            is_accepted = call.returned.is_kept or call.held or "queued" in call.outcomes.values()
            is_refused &= not (call.operation == "job" and is_accepted)  # it may be routed again
            if is_refused or NOT_SENT.search(call.returned.text):
                yield call.at, f"{receiver} received {call}"


def delivered_but_missing(history: History, outages: Outages) -> Violations:
    """Enforces guide/messages.md, on `DELIVERED`: "The message is in the queues of clients"."""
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
    refused_but_arrived,
    delivered_but_missing,
)
