"""Damages a real history, to show that the exceptions of the rules do not excuse everything.

Each damage hits the last messages of a service, which it has sent after all faults had ended. So it
needs no calm period, and does not depend on the speed of the machine.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from typing import Final

from tests.histories import records
from tests.histories.history import Call, Delivery, History
from tests.histories.judge import judge
from tests.histories.settings import ALL, JOBS, RPC


def unnoticed_damages(all_records: records.Records) -> list[str]:
    """Return the damages after which their rule still holds."""
    unnoticed = []
    for damage, rule in DAMAGES.items():
        copy = deepcopy(all_records)
        damage(History(copy))
        if not judge(copy, [rule]).violations:
            unnoticed.append(damage.__name__)
    return unnoticed


def repeat_broadcast(history: History) -> None:
    delivery = _at_inbox(_last_call(history, ALL))
    _journal_of(history, delivery).append(replace(delivery.received))


def swap_broadcasts(history: History) -> None:
    last = _at_inbox(_last_call(history, ALL))
    own = [each for each in last.subscription.deliveries if each.call.precedes(last.call)]
    first = [each for each in own if each.call.keeps_order][-1]
    first.received.number, last.received.number = last.received.number, first.received.number


def drop_broadcast(history: History) -> None:
    delivery = _at_inbox(_last_call(history, ALL))
    journal = _journal_of(history, delivery)
    journal.remove(delivery.received)
    journal[:] = [each for each in journal if not isinstance(each, records.GapSignalled)]


def drop_job(history: History) -> None:
    for run in _last_call(history, JOBS).deliveries:
        _journal_of(history, run).remove(run.received)


def _last_call(history: History, channel: str) -> Call:
    oldest = min(history.survivors(history.rounds[-1]), key=lambda process: process.started.at)
    return [call for call in oldest.calls.values() if call.target == channel][-1]


def _at_inbox(broadcast: Call) -> Delivery:
    """Return its delivery to the publisher's own inbox, which exists as long as the publisher."""
    return next(
        each
        for each in broadcast.deliveries
        if each.subscription.process is broadcast.process
        and RPC in each.subscription.opened.channels
    )


def _journal_of(history: History, delivery: Delivery) -> list[records.Record]:
    return history.records[delivery.subscription.process.name]


DAMAGES: Final[dict[Callable[[History], None], str]] = {
    repeat_broadcast: "duplicate",
    swap_broadcasts: "wrong_order",
    drop_broadcast: "silent_loss",
    drop_job: "lost_job",
}
"""Each damage, and the rule that must notice it."""
