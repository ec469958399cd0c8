"""Rules about the broadcasts and direct messages that did not arrive.

A message is *due* at a subscription once that has read a later message of the same publisher, or at
the end of the round. Its loss needs a report. Whether the loss was necessary depends on how long a
fault lasted, and is judged in the simulator.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import Final

from tests.histories.history import Call, History, Subscription
from tests.histories.rules import Violations
from tests.histories.settings import FAILOVERS


@dataclass
class Miss:
    """A message that a subscription never received."""

    call: Call
    subscription: Subscription

    def __post_init__(self) -> None:
        call, subscription = self.call, self.subscription
        self.publisher, self.subscriber = call.process, subscription.process
        self.gap_at = min((at for at in subscription.gaps_at if at > call.at), default=inf)
        later = (x for x in subscription.deliveries if x.call.keeps_order and call.precedes(x.call))
        self.overtaken_at = next((delivery.at for delivery in later), inf)

    def __str__(self) -> str:
        return f"{self.subscription} lacks {self.call}"

    @property
    def is_acknowledged(self) -> bool:
        """Whether `subscribe` cannot have skipped the publisher, which would delay `on_gap`."""
        opened_at = self.subscription.opened.at
        return opened_at < max(self.call.round.since, self.publisher.started.since)

    @property
    def is_due(self) -> bool:
        if self.is_acknowledged and self.overtaken_at < self.subscription.left_at:
            return True
        return self.call.round.until < min(self.subscription.left_at, self.publisher.killed_at)

    @property
    def is_reported(self) -> bool:
        """Only a publisher that has ended may report the loss in place of `on_gap`."""
        call, publisher = self.call, self.publisher
        if self.gap_at in call.round:
            return True
        if publisher.closing_at not in call.round or self.overtaken_at < inf:
            return False
        return (
            publisher.warned_at_exit
            or call.is_refused_by(self.subscriber)
            or any(x.at > call.at for x in publisher.events("Lost", about=self.subscriber))
            or call.round.has_fault("reject")  # it assumes that the subscriber has ended
        )


def silent_loss(history: History) -> Violations:
    """Enforces "You receive what is published after `subscribe` or `join` returns", "A process's
    first message reaches every subscriber that existed before the process started", and "The
    subscriber is notified of a loss."

    Not guaranteed: delivery from "a publisher that exits while disconnected, but it logs a
    warning."
    """
    for miss in _misses(history):
        if miss.is_due and not miss.is_reported and not is_undiscoverable(miss, history):
            yield miss.call.at, str(miss)


def late_gap(history: History) -> Violations:
    """Enforces "Its `on_gap` callback runs before the next message from the same publisher arrives.
    This holds if the publisher is still running, and knew of the subscriber."
    """
    for miss in _misses(history):
        is_known = miss.is_acknowledged and miss.subscriber in miss.call.addressees
        if is_known and miss.overtaken_at < miss.gap_at < inf:
            yield miss.call.at, str(miss)


def _misses(history: History) -> Iterator[Miss]:
    subscriptions = [*history.subscriptions()]
    for call in history.calls("broadcast", "send"):
        if not call.succeeded or _was_confirmed_alone(call):
            continue
        reached = {delivery.subscription for delivery in call.deliveries}
        for each in subscriptions:
            is_open = each.opened.at < call.at < each.left_at
            if is_open and each.is_addressed_by(call) and each not in reached:
                has_failed = call.receiver and call.outcomes.get(each.process, "queued") != "queued"
                if not has_failed:  # or else the receipt of the `send` is the report
                    yield Miss(call, each)


def _was_confirmed_alone(call: Call) -> bool:
    """failures.md: on a node without peers, `confirm=` "reports no members and keeps no copy"."""
    has_peers = any(event.at < call.at for event in call.process.events("PeerUp"))
    return bool(call.wait_s) and not has_peers and {*call.addressees} <= {call.process}


def is_undiscoverable(miss: Miss, history: History) -> bool:
    """Whether a new node and its peer may not have known of each other, so neither can report.

    rare-failures.md, if a seed refuses connections: "You can miss messages from publishers that
    your node could discover only through this seed." Also: "A script that starts on the old primary
    may exit before it discovers the nodes on the new one."
    """
    this_round, pair = miss.call.round, (miss.publisher, miss.subscriber)
    if miss.subscriber in miss.call.addressees or not any(x.started.at in this_round for x in pair):
        return False
    if this_round.has_fault(*FAILOVERS):
        return True
    seeds = [each for each in history.processes.values() if each.host in history.run.seed_hosts]
    names = {seed.name for seed in seeds}
    paths = [{seed.host, process.host} for seed in seeds for process in pair]
    return any(seed.started.at in this_round for seed in seeds) or any(
        fault.process in names or any({*way} in paths for way in fault.ways)
        for fault in this_round.faults
    )


RULES: Final = (silent_loss, late_gap)
