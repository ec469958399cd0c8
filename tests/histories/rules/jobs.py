"""Rules about the jobs of queue groups that no worker received."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from tests.histories.history import Call, History, Process
from tests.histories.outages import Outages, near
from tests.histories.rules import Violations
from tests.histories.rules.logs import REPEAT_S
from tests.histories.rules.losses import warned_at_exit, was_hidden_at_start
from tests.histories.settings import KEYS, PROPAGATION_S, RECONNECT_S, SETTLE_S


def silent_job_loss(history: History, outages: Outages) -> Violations:
    """Enforces "One member of each queue group receives a message", and "Losses are reported as
    events: `Lost` or `Refused` at the publisher".

    failures.md: "All workers are hidden. Jobs are held".
    """
    for call, workers in _lost_jobs(history, outages):
        if _is_reported(call, workers, history, outages):
            continue
        # A receipt without members is true if no worker could be reached for long.
        if call.chosen_workers or not all(_may_be_unknown(each, call, outages) for each in workers):
            yield call.at, str(call)


def needless_job_loss(history: History, outages: Outages) -> Violations:
    """Enforces "Messages survive pauses, broken connections and partitions of up to `resume_s` (60
    s), as long as they fit in the buffers", for jobs whose loss was reported.
    """
    for call, workers in _lost_jobs(history, outages):
        if _is_reported(call, workers, history, outages) and not any(
            outages.may_lose(call.process, worker, call.at)
            or (not call.chosen_workers and _may_be_unknown(worker, call, outages))
            for worker in workers
        ):
            yield call.at, str(call)


def _lost_jobs(history: History, outages: Outages) -> Iterator[tuple[Call, list[Process]]]:
    """Yield each unconfirmed job that was due and never arrived, with its possible workers.

    guide/work-queues.md allows the loss for "A worker that dies", and failures.md if "The worker
    has just left".
    """
    for call in history.calls("job"):
        if call.deliveries or call.wait_s or not call.succeeded or call.process.was_killed:
            continue
        if _had_no_owner(call, outages):
            continue
        joined_at = {
            subscription.process: subscription.groups[call.target]
            for subscription in history.subscriptions()
            if call.target in subscription.groups and subscription.left_at > call.at - SETTLE_S
        }
        candidates = call.chosen_workers or [
            worker for worker, at in joined_at.items() if at < call.at + RECONNECT_S
        ]
        found_next = [worker for worker in joined_at if _is_found_next(worker, call)]
        if any(_ends_soon(worker, call, history, outages) for worker in candidates + found_next):
            continue
        workers = call.chosen_workers or [
            worker
            for worker in candidates
            if _join_is_known(worker, joined_at[worker], call, outages)
        ]
        if workers:
            yield call, workers


def _had_no_owner(call: Call, outages: Outages) -> bool:
    """failures.md: a new node "drops the message, and logs `key_without_owner`" if all seeds
    refuse connections.
    """
    return (
        call.target == KEYS
        and not call.outcomes
        and bool(near(outages.seed_absences, call.at, call.ended_at, RECONNECT_S))
        and bool(call.process.warnings("key_without_owner", call.at - REPEAT_S, call.ended_at + 1))
    )


def _is_found_next(worker: Process, call: Call) -> bool:
    """failures.md: a new publisher spreads its first jobs "over the workers that it discovers"."""
    is_known = partial(call.process.has_discovered, worker)
    return not is_known(call.at) and is_known(call.at + PROPAGATION_S)


def _ends_soon(worker: Process, call: Call, history: History, outages: Outages) -> bool:
    healed_at = outages.healed_at(call.process, worker, call.at)
    return worker.gone_at < min(healed_at + RECONNECT_S, history.ended_at)


def _join_is_known(worker: Process, joined_at: float, call: Call, outages: Outages) -> bool:
    """Not guaranteed: a client "misses messages until the publisher learns of that join"."""
    if joined_at < call.process.started.since:
        return True
    healed_at = outages.healed_at(call.process, worker, joined_at)
    is_delayed = outages.around(call.process, worker, joined_at) or near(
        outages.stalls, joined_at, call.at, 0
    )
    return call.at > healed_at + (RECONNECT_S if is_delayed else PROPAGATION_S)


def _may_be_unknown(worker: Process, call: Call, outages: Outages) -> bool:
    publisher = call.process
    return outages.outlasts_resume(publisher, worker, call.at) or was_hidden_at_start(
        worker, publisher, call.at, outages
    )


def _is_reported(call: Call, workers: list[Process], history: History, outages: Outages) -> bool:
    if any(call.outcomes.get(worker, "").startswith("refused") for worker in workers):
        return True
    return any(
        any(event.at > call.at for event in call.process.events("Lost", "Refused", about=worker))
        or warned_at_exit(call, worker, history, outages)
        for worker in workers
    )


RULES: Final = (silent_job_loss, needless_job_loss)
