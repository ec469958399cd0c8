"""Rules that account for each job: it is finished, and is repeated only for a reason.

No pause, cut, drain, exit, `SIGTERM`, full buffer or report excuses a lost job. Only these do:

- Its publisher has ended, and a kill may have hit its only copy.
- It never became a job, because its publisher did not know the queue group.
"""

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from tests.histories.history import Call, History, Round
from tests.histories.rules import Violations
from tests.histories.rules.losses import Miss, is_undiscoverable

HARMLESS: Final = ("drain", "terminate", "reset", "half_close", "delete_directory")
"""The faults that neither silence a node nor destroy a copy of a job."""


def lost_job(history: History) -> Violations:
    """Enforces "A job is kept until a worker has finished it". A job that stays on the disk counts
    as lost, because all nodes share one state directory, and each group has a worker.
    """
    for call in history.calls("job"):
        if not _was_accepted(call) or any(run.is_finished for run in call.deliveries):
            continue
        if not _may_have_died(call, history) and not _may_have_missed_group(call, history):
            yield call.at, f"no worker finished {call}"


def unmarked_repeat(history: History) -> Violations:
    """Enforces, for a job that runs twice: "It then has `job.redelivered`." A worker that was cut
    off may begin the original after the repeat.
    """
    for call in history.calls("job"):
        originals = [run for run in call.deliveries if not run.received.redelivered]
        if len(originals) > 1:
            workers = " and ".join(str(run.subscription) for run in originals)
            yield call.at, f"{workers} ran {call}"


def needless_repeat(history: History) -> Violations:
    """Enforces "A job runs twice only if a run was interrupted, or a node was killed or cut
    off."
    """
    for call in history.calls("job"):
        for run, repeat in pairwise(sorted(call.deliveries, key=lambda run: run.at)):
            if not run.is_finished or run.subscription.process.was_aborted:
                continue
            rounds = [x for x in history.rounds if call.at <= x.until and x.since < repeat.at]
            if not any(any(_interruptions(this_round, history)) for this_round in rounds):
                yield repeat.at, f"{repeat.subscription} ran, after {run.subscription}, {call}"


def _interruptions(this_round: Round, history: History) -> Iterator[str]:
    """Yield each kill and silence of a round, whether the driver or the machine has caused it."""
    for fault in this_round.faults:
        if fault.name not in HARMLESS:
            yield f"{fault.name} {fault.process}"
    for process in history.processes.values():
        if process.closing_at in this_round and process.warned_at_exit:
            yield f"{process} gave up on a peer"
        for down in process.events("PeerDown"):
            peer = history.by_id.get(down.node_id)
            if peer and down.at in this_round and down.at < peer.gone_at:
                yield f"{process} hid {peer}"


def _was_accepted(call: Call) -> bool:
    if call.deliveries:
        return True
    return call.succeeded and (not call.wait_s or "delivered" in call.outcomes.values())


def _may_have_died(call: Call, history: History) -> bool:
    """One kill alone loses only the jobs that its victim has published and not yet copied."""
    publisher, this_round = call.process, call.round
    if publisher.gone_at not in this_round:
        return False
    if publisher.killed_at in this_round and not _had_second_copy(call):
        return True
    kills = [x for x in this_round.faults if x.name == "kill" and x.at > publisher.gone_at]
    if not kills:
        return False
    # A node that closes beside only one other leaves its jobs with a single copy.
    has_other_end = this_round.has_fault("drain", "terminate")
    return has_other_end or len([*_interruptions(this_round, history)]) > 1


def _had_second_copy(call: Call) -> bool:
    """detailed-guarantees.md: "`flush` returns once another node has each unfinished job, if
    another node runs."
    """
    publisher = call.process
    if any(worker is not publisher for worker in call.receivers):
        return True
    return any(
        flush.operation == "flush"
        and flush.succeeded
        and call.precedes(flush)
        and any(up.at < flush.at for up in publisher.events("PeerUp"))
        for flush in publisher.calls.values()
    )


def _may_have_missed_group(call: Call, history: History) -> bool:
    """Without a known group, the message is a broadcast, whose loss only needs a report."""
    if call.deliveries or _knew_group(call):
        return False
    publisher, this_round = call.process, call.round
    if any(x.at > call.at for x in publisher.events("Lost", "Refused")):
        return True
    if call.called.key is not None and publisher.has_logged("key_without_owner"):
        return True
    known_before = max(this_round.since, publisher.started.since)
    misses = [
        Miss(call, worker)
        for worker in history.subscriptions()
        if worker.groups.get(call.target, call.at) < known_before
        and worker.left_at > this_round.until
    ]
    return not misses or any(x.is_reported or is_undiscoverable(x, history) for x in misses)


def _knew_group(call: Call) -> bool:
    """A node remembers a group, so one receipt with a worker settles that for all later jobs."""
    if call.called.names_group or call.returned.is_kept:
        return True
    return any(
        other.target == call.target and other.returned.has_members and other.chosen_workers
        for other in call.process.calls.values()
        if other is call or (other.precedes(call) and not other.called.names_group)
    )


RULES: Final = (lost_job, unmarked_repeat, needless_repeat)
