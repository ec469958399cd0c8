"""Rules about the broadcasts and direct messages that did not arrive."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import Final

from tests.histories import records
from tests.histories.history import Call, Delivery, History, Membership, Process, Subscription
from tests.histories.outages import HARMLESS_PAUSE_S, IN_FLIGHT_S, Outages, near, sent_much
from tests.histories.plan import FAILOVERS
from tests.histories.rules import Violations
from tests.histories.rules.deliveries import precedes
from tests.histories.settings import RECONNECT_S, RESUME_S, SETTLE_S

SKIP_AFTER_S: Final = 0.45
"""`subscribe` skips a peer that has not answered in half a second and a round trip."""
FIRST_CALLS_S: Final = 0.45
"""A call that begins this soon after the start of its node is one of its first."""
PEER_TIMEOUT_S: Final = 3.95
"""A node that has just started waits this long for its first connections."""


@dataclass
class Miss:
    """A message that was due at a subscription, and never arrived there."""

    call: Call
    subscription: Subscription
    successors: list[Delivery]
    """Later messages of the publisher that did arrive at this node."""

    def __post_init__(self) -> None:
        self.publisher, self.subscriber = self.call.process, self.subscription.process
        self.publisher_knew = self.subscriber in self.call.addressees
        self.sent_at = self.call.ended_at if self.call.is_paced else self.call.at
        self.gap_at = min(
            (at for at in self.subscription.gaps_at if at > self.call.at), default=inf
        )

    def __str__(self) -> str:
        age_s = self.call.at - self.subscription.opened.at
        return f"{self.subscription}, subscribed {age_s:.2f} s earlier, lacks {self.call}"


def silent_loss(history: History, outages: Outages) -> Violations:
    """Enforces "You receive what is published after `subscribe` or `join` returns, even on a new
    node. If a peer does not acknowledge the subscription, you may miss its messages, and your
    `on_gap` callback is called."

    "A process's first message reaches every subscriber that existed before the process started."
    "The subscriber is notified of a loss."
    Not guaranteed: delivery from "a publisher that exits while disconnected, but it logs a
    warning."
    """
    for miss in _misses(history, outages):
        if not _is_reported(miss, history, outages) and not _is_undiscoverable(miss, outages):
            yield miss.call.at, str(miss)


def late_gap(history: History, outages: Outages) -> Violations:
    """Enforces "Its `on_gap` callback runs before the next message from the same publisher arrives.
    This holds if the publisher is still running, and knew of the subscriber."
    """
    for miss in _misses(history, outages):
        if _is_gap_late(miss, outages):
            yield miss.call.at, str(miss)


def _is_gap_late(miss: Miss, outages: Outages) -> bool:
    own = [each.at for each in miss.successors if each.subscription is miss.subscription]
    knew_of_join = miss.publisher_knew and not _may_have_skipped(miss, outages)
    return knew_of_join and min(own, default=inf) < miss.gap_at < inf


def needless_loss(history: History, outages: Outages) -> Violations:
    """Enforces "Messages survive pauses, broken connections and partitions of up to `resume_s` (60
    s), as long as they fit in the buffers." This rule is about losses that were reported.

    "A slow reader slows its publishers", and so loses nothing, "until it has read nothing for
    `resume_s`".
    """
    for miss in _misses(history, outages):
        if _is_reported(miss, history, outages) and not _has_cause(miss, outages):
            yield miss.call.at, str(miss)


def _has_cause(miss: Miss, outages: Outages) -> bool:
    call, publisher, subscriber = miss.call, miss.publisher, miss.subscriber
    # A message with `confirm=` that times out before it is sent leaves a gap in its place.
    reconnected_at = outages.healed_at(publisher, subscriber, call.at) + RECONNECT_S
    timed_out = call.wait_s and call.at + call.wait_s <= min(call.ended_at, reconnected_at)
    may_have_waited = call.called.token or call.is_paced
    return (
        timed_out
        or miss.subscription.opened.is_slow
        or _was_queued_in_stall(miss)
        or outages.may_lose(publisher, subscriber, call.at)
        or (may_have_waited and outages.may_lose(publisher, subscriber, call.ended_at))
        or _may_have_skipped(miss, outages)
        or was_hidden_at_start(subscriber, publisher, call.at, outages)
    )


def _was_queued_in_stall(miss: Miss) -> bool:
    """Whether the message was the next of its publisher while its reader was stalled."""
    overtaken_at = min((each.at for each in miss.successors), default=inf)
    stalls = miss.subscription.stalls if miss.subscription.paces else []
    return any(miss.call.at < until <= overtaken_at for _, until in stalls)


def needless_gap(history: History, outages: Outages) -> Violations:
    """Enforces "`on_gap` is not called just because a message expires, a direct
    connection is briefly interrupted, or a peer starts, exits or is killed."

    rare-failures.md adds the gaps of a subscriber that skipped a peer, and of a new seed.
    """
    causes = outages.all + outages.stalls + outages.seed_absences + _slow_subscribes(history)
    if history.run.has_broker:  # over a broker, a killed peer seems to hang
        causes += [fault for fault in outages.endings if fault.name == "kill"]
    for call in history.calls("broadcast"):
        if call.wait_s and call.ended_at >= call.at + call.wait_s:
            causes.append(records.Fault("timeout", call.at, at=call.at + call.wait_s))
    for subscription in history.subscriptions():
        for at in [] if subscription.opened.is_slow else subscription.gaps_at:
            if subscription.paces and any(x < at <= until for x, until in subscription.stalls):
                continue
            since = _gap_queued_since(subscription, at)
            senders = history.processes.values()
            if not near(causes, since, at, RESUME_S + RECONNECT_S) and not any(
                sent_much(sender, since - RECONNECT_S, at) for sender in senders
            ):
                yield at, f"on_gap of {subscription}"


def _gap_queued_since(subscription: Subscription, read_at: float) -> float:
    """In the queue of a slow reader, a gap waits behind the earlier messages."""
    if not subscription.paces:
        return read_at
    sent_at = [each.call.at for each in subscription.deliveries if each.at < read_at]
    return max(sent_at, default=subscription.opened.since)


def warned_at_exit(call: Call, receiver: Process, history: History, outages: Outages) -> bool:
    """Whether the sender exited before it could deliver the message, and reported a loss.

    `close` then logs a warning, and `drain` raises.
    """
    sender = call.process
    if sender.closing_at > min(outages.read_by(sender, receiver, call.ended_at), history.ended_at):
        return False
    logs = [log for log in sender.all(records.Logged) if log.at > sender.closing_at]
    drains = [each for each in sender.calls.values() if each.operation == "drain"]
    logs = [log for log in logs if not re.search("stream|removal_|still unread", log.text)]
    return bool(logs) or any(each.error for each in drains)


def _is_reported(miss: Miss, history: History, outages: Outages) -> bool:
    if miss.gap_at < inf:
        return True
    return not miss.successors and warned_at_exit(miss.call, miss.subscriber, history, outages)


def was_hidden_at_start(receiver: Process, sender: Process, at: float, outages: Outages) -> bool:
    """Whether the sender may have started without discovering the receiver, and sent `at`.

    failures.md: a first message reaches "each node that it discovers on its host or through its
    seeds", once that node has answered. Over a broker, it reaches the connected nodes.
    """
    start = sender.started
    return started_in_failover(sender, receiver, at, outages) or any(
        at < fault.at + RECONNECT_S and (fault.ways or fault.at - fault.since > HARMLESS_PAUSE_S)
        for fault in near(outages.touching(receiver), start.since, start.at + 1, RECONNECT_S)
        if not _cuts_only_sender(fault, sender, receiver)
    )


def started_in_failover(new: Process, moved: Process, at: float, outages: Outages) -> bool:
    """Whether `moved` reached the new primary only after `new` had started, and `at` is near that.

    rare-failures.md: "A script that starts on the old primary may exit before it discovers the
    nodes on the new one."
    """
    since, failovers = new.started.since, [x for x in outages.all if x.name in FAILOVERS]
    return any(
        at < fault.at + RECONNECT_S
        and any(since < x.at < fault.at + RECONNECT_S for x in moved.events("BrokerChanged"))
        for fault in near(failovers, since, new.started.at, RECONNECT_S)
    )


def _cuts_only_sender(fault: records.Fault, sender: Process, receiver: Process) -> bool:
    return bool(fault.ways) and all(
        sender.host in way for way in fault.ways if receiver.host in way
    )


def _misses(history: History, outages: Outages) -> Iterator[Miss]:
    subscriptions = [each for each in history.subscriptions() if not each.opened.is_guest]
    for call in history.calls("broadcast", "send"):
        reached = {delivery.subscription for delivery in call.deliveries}
        for subscription in subscriptions if call.succeeded else ():
            is_open = subscription.opened.at < call.at < subscription.left_at
            if is_open and subscription.is_addressed_by(call) and subscription not in reached:
                miss = Miss(call, subscription, _successors(call, subscription, outages))
                if _was_due(miss, history, outages):
                    yield miss
    for membership in history.memberships:
        for miss in misses_of(membership, outages):
            if membership.removed_at == inf and _was_due(miss, history, outages):
                yield miss  # after an `Exit`, the rule `early_exit` applies


def misses_of(membership: Membership, outages: Outages) -> Iterator[Miss]:
    """Yield the messages that were published before a guest's removal, and that it lacks."""
    guest, removal = membership.guest, membership.removal
    until = min(guest.left_at, removal.at if removal else inf)
    arrived = {delivery.call for delivery in membership.deliveries}
    for call in membership.messages:
        is_due = (
            call.succeeded and call.ended_at < until and membership.is_certain_for(call.process)
        )
        if is_due and call not in arrived:
            yield Miss(call, guest, _successors(call, guest, outages))


def is_allowed(miss: Miss, history: History, outages: Outages) -> bool:
    """Whether the loss obeys `silent_loss`, `late_gap` and `needless_loss`."""
    if _is_reported(miss, history, outages):
        return _has_cause(miss, outages) and not _is_gap_late(miss, outages)
    return _is_undiscoverable(miss, outages)


def _successors(call: Call, subscription: Subscription, outages: Outages) -> list[Delivery]:
    """Return the deliveries that prove that the message would have arrived in time."""
    node = subscription.process
    # An aborted process or a slow reader may not have read its queue as far as another one.
    is_behind = node.was_aborted or subscription.takes_time
    return [
        delivery
        for witness in ([subscription] if is_behind else node.subscriptions.values())
        for delivery in witness.deliveries
        if delivery.call.process is call.process
        and delivery.is_from_publisher
        and delivery.at < subscription.left_at - IN_FLIGHT_S
        and precedes(call, delivery.call, outages)
    ]


def _was_due(miss: Miss, history: History, outages: Outages) -> bool:
    call, left_at = miss.call, miss.subscription.left_at
    if call.operation == "send" and call.outcomes.get(miss.subscriber, "queued") != "queued":
        return False  # the receipt reports the failure
    if _was_confirmed_without_seeds(call, history, outages):
        return False
    # A skipped peer causes the gap when it "answers again or exits", maybe after its held messages.
    if miss.successors and not _may_have_skipped(miss, outages):
        return True
    if miss.subscription.paces and miss.subscriber.was_aborted:
        return False  # it may have been in the queue
    pair, settled_at = (miss.publisher, miss.subscriber), call.ended_at
    if outages.around(*pair, miss.sent_at) or _may_have_skipped(miss, outages):
        settled_at = outages.healed_at(*pair, miss.sent_at) + SETTLE_S
    # The driver ends the run only after all backlogs.
    due_at = min(outages.read_by(*pair, settled_at), history.ended_at)
    return not miss.publisher.was_killed and left_at > due_at


def _was_confirmed_without_seeds(call: Call, history: History, outages: Outages) -> bool:
    """Whether a node without peers or seeds told its caller that nobody got the message.

    failures.md, if all seeds refuse connections: "`confirm=` reports no members and keeps no copy".
    """
    if not call.wait_s or call.addressees:
        return False
    has_peers = any(event.at < call.at for event in call.process.events("PeerUp"))
    absent_seeds = near(outages.seed_absences, call.at, call.at, 0)
    return not has_peers and 0 < len(history.run.seed_hosts) == len(absent_seeds)


def _may_have_skipped(miss: Miss, outages: Outages) -> bool:
    """Whether `subscribe` may have returned without an answer of the publisher."""
    opened, pair = miss.subscription.opened, (miss.publisher, miss.subscriber)
    if opened.is_guest or opened.at < miss.publisher.started.since:
        return False
    hangs = outages.between(*pair) + outages.of_discovery(*pair) + outages.stalls
    hangs += _slow_subscribes_of(miss.subscriber, outages.round_trip_s)
    hangs = near(hangs, opened.since, opened.at, RECONNECT_S)
    healed_at = max([outages.healed_at(*pair, opened.at), *[fault.at for fault in hangs]])
    return bool(hangs) and miss.call.at < healed_at + RECONNECT_S


def _is_undiscoverable(miss: Miss, outages: Outages) -> bool:
    """Whether neither node could know of the other, so that neither can report the loss.

    rare-failures.md, if a seed refuses connections: "You can miss messages from publishers that
    your node could discover only through this seed." Also: "A script that starts on the old primary
    may exit before it discovers the nodes on the new one." failures.md: a new node "keeps its first
    messages for `resume_s`", and no longer.
    """
    if miss.publisher_knew:
        return False
    opened, at = miss.subscription.opened, miss.call.at
    lost_its_primary = len([*miss.publisher.events("BrokerChanged")]) > 1  # the first is its start
    if lost_its_primary and started_in_failover(miss.publisher, miss.subscriber, at, outages):
        return True
    faults = outages.of_discovery(miss.publisher, miss.subscriber)
    if not faults or at > max(fault.at for fault in faults) + RECONNECT_S:
        return False
    if miss.publisher.started.since < opened.at:
        return bool(near(outages.seed_absences, opened.since, opened.at, 0))
    if any(fault.process == miss.subscriber.name for fault in faults):
        return False  # a node signals a gap after its own pause
    started_at = miss.publisher.started.at
    return any(
        outages.outlasts_resume(miss.publisher, miss.subscriber, moment)
        for moment in (started_at, started_at + outages.connect_s)
    )


def _slow_subscribes(history: History) -> list[records.Fault]:
    round_trip_s = history.run.round_trip_s
    return [
        x for each in history.processes.values() for x in _slow_subscribes_of(each, round_trip_s)
    ]


def _slow_subscribes_of(process: Process, round_trip_s: float) -> list[records.Fault]:
    def skips_after_s(opened: records.Subscribed) -> float:
        # In a distant run, each node's first calls take seconds. That must excuse no loss.
        is_first_call = opened.since < process.started.at + FIRST_CALLS_S
        return PEER_TIMEOUT_S if round_trip_s and is_first_call else SKIP_AFTER_S + round_trip_s

    return [
        records.Fault("skip", opened.since, at=opened.at)
        for opened in process.all(records.Subscribed)
        if opened.at - opened.since > skips_after_s(opened)
    ]


RULES: Final = (silent_loss, late_gap, needless_loss, needless_gap)
