"""Rules about the jobs of queue groups that no worker received."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final

from tests.histories.history import Call, History, Process, Subscription
from tests.histories.outages import Outages, is_short, near
from tests.histories.rules import Violations
from tests.histories.rules.logs import REPEAT_S
from tests.histories.rules.loss_reports import LossReports
from tests.histories.rules.losses import was_hidden_at_start
from tests.histories.rules.prefetch import may_find_full_buffer
from tests.histories.settings import (
    KEYS,
    POOLS,
    PROPAGATION_S,
    RECONNECT_S,
    RESUME_S,
    SETTLE_S,
    is_sharded,
)

MOVES_MAX: Final = 2
"""How many moves of a job the judge allows time for. Each may meet an outage."""
SENDING_STEP_S: Final = 1.0
"""A waiting job may be sent at any time. The judge considers times that are this far apart."""


@dataclass
class LostJob:
    """An unconfirmed job that was due at a worker, and never arrived."""

    call: Call
    workers: list[Process]
    """The workers that should have received it."""
    alternatives: list[Process]
    """Further workers to which the publisher may have sent or moved it."""
    members: list[Subscription]
    """Those of its queue group, from shortly before the call."""
    sendings: list[Call] = field(init=False)
    """The call. If a worker may have returned the job, copies with the times of its moves."""
    is_reported: bool = False

    def __post_init__(self) -> None:
        self.sendings = [self.call]

    @property
    def possible_workers(self) -> list[Process]:
        return self.workers + self.alternatives

    @property
    def ways(self) -> list[tuple[Call, Process]]:
        """Each possible time of sending, with each possible worker."""
        return [(call, worker) for call in self.sendings for worker in self.possible_workers]

    def __str__(self) -> str:
        return f"{' or '.join(map(str, self.workers))} lacks {self.call}"


def silent_job_loss(history: History, outages: Outages) -> Violations:
    """Enforces "One member of each queue group receives a message", and "Losses are reported as
    events: `Lost` or `Refused` at the publisher". The reports must count each job.

    failures.md: if all workers are hidden, "jobs are held for the first worker that returns".
    "A killed publisher loses its waiting jobs", but only those that it had not handed over.
    """
    for job in _lost_jobs(history, outages):
        if not job.is_reported and not _had_no_reachable_worker(job, outages):
            yield job.call.at, str(job)


def needless_job_loss(history: History, outages: Outages) -> Violations:
    """Enforces "Messages survive pauses, broken connections and partitions of up to `resume_s` (60
    s), as long as they fit in the buffers", for jobs whose loss was reported.

    "A job or a `send` whose receiver has closed or left comes back. The publisher gives a job to
    another worker." guide/work-queues.md: "That loses no job while the publisher and another worker
    run."
    """
    for job in _lost_jobs(history, outages):
        if job.is_reported and not _has_cause(job, outages):
            yield job.call.at, str(job)


def _lost_jobs(history: History, outages: Outages) -> list[LostJob]:
    """Return the lost jobs. The oldest ones use up the counts in the publishers' reports first."""
    jobs = sorted(_undelivered_jobs(history, outages), key=lambda job: job.call.at)
    reports = LossReports(history)
    for job in jobs:
        outcomes = [job.call.outcomes.get(worker, "") for worker in job.workers]
        is_refused = any(outcome.startswith("refused") for outcome in outcomes)
        job.is_reported = is_refused or reports.claim(job.sendings[0], _named_nodes(job, history))
    return jobs


def _named_nodes(job: LostJob, history: History) -> list[Process]:
    """A report about a waiting job names the node of any worker, which may have ended long ago."""
    if job.call.target in POOLS:
        return [x for x in history.processes.values() if x.is_service or x is job.call.process]
    return job.possible_workers


def _undelivered_jobs(history: History, outages: Outages) -> Iterator[LostJob]:
    for call in history.calls("job"):
        is_receipt_binding = call.succeeded and not call.wait_s
        if call.deliveries or not is_receipt_binding or _had_no_owner(call, outages):
            continue
        job = _with_workers(call, history, outages)
        if call.target in POOLS:
            _add_wait(job, outages)
        else:
            _add_moves(job, outages)
        if job.workers and not any(
            _was_unsent_at_kill(sent, worker, outages) or _may_have_died_with(worker, sent, outages)
            for sent, worker in job.ways
            if not _was_passed_over(worker, job, outages)
        ):
            yield job


def _with_workers(call: Call, history: History, outages: Outages) -> LostJob:
    """`publish`: "The receipt of a delayed job may name another node than the one that gets the
    job." If a receipt names no worker, the job was due at those that the publisher had to know.
    """
    members = [
        each
        for each in history.subscriptions()
        if call.target in each.groups and each.left_at > call.at - SETTLE_S
    ]
    joined_at = {x.process: x.groups[call.target] for x in members if not x.opened.is_temporary}
    temporary = [
        each.process
        for each in members
        if each.opened.is_temporary and each.opened.at < call.ended_at + RECONNECT_S
    ]
    candidates = [worker for worker in (*joined_at, *temporary) if _is_found_next(worker, call)]
    workers = call.chosen_workers
    is_refused = any(outcome.startswith("refused") for outcome in call.outcomes.values())
    if not (call.returned.has_members or is_refused):  # it may name a node for unknown patterns
        candidates += workers
        workers = [
            x.process
            for x in members
            if x.process in workers
            and x.left_at > call.at
            and _join_is_known(x.process, x.groups[call.target], call, outages)
        ]
    if not workers:
        joined = [worker for worker, at in joined_at.items() if at < call.at + RECONNECT_S]
        candidates += [worker for worker in joined if worker.gone_at > call.at]
        workers = [
            worker
            for worker in candidates
            if worker in joined_at
            and _join_is_known(worker, joined_at[worker], call, outages)
            and not _may_be_replaced_unseen(worker, call, outages)
        ]
        candidates += temporary
    workers = list(dict.fromkeys(workers))
    alternatives = [worker for worker in dict.fromkeys(candidates) if worker not in workers]
    return LostJob(call, workers, alternatives, members)


def _add_moves(job: LostJob, outages: Outages) -> None:
    """If a worker may have returned the job, add the possible times and targets of its moves."""
    call, publisher = job.call, job.call.process
    moved_by = call.ended_at
    for _ in range(MOVES_MAX):
        arrived_by = partial(outages.arrived_by, publisher, at=moved_by)
        returned_by = [
            outages.arrived_by(worker, publisher, min(arrived_by(worker), worker.last_record_at))
            for worker in job.possible_workers
            if _has_left(worker, arrived_by(worker), job)
        ]
        if not returned_by:
            return
        moved_by = max(moved_by, min(max(returned_by), publisher.ended_at))
        job.sendings = [_sent(call, call.at, moved_by), _sent(call, moved_by, moved_by)]
        if call.called.key is not None:
            return
        joined = [x.process for x in job.members if x.groups[call.target] < moved_by]
        job.alternatives += [x for x in dict.fromkeys(joined) if x not in job.possible_workers]


def _add_wait(job: LostJob, outages: Outages) -> None:
    """Add the possible times and targets of a job that may have waited for a free worker."""
    call = job.call
    sent_by = _handed_over_by(job, outages)
    steps = range(int((sent_by - call.at) / SENDING_STEP_S) + 1)
    times = [*[call.at + step * SENDING_STEP_S for step in steps], sent_by]
    job.sendings = [_sent(call, call.at, sent_by), *[_sent(call, at, at) for at in times]]
    joined = [x.process for x in job.members if x.groups[call.target] < sent_by]
    job.alternatives += [x for x in dict.fromkeys(joined) if x not in job.possible_workers]


def _handed_over_by(job: LostJob, outages: Outages) -> float:
    """detailed-guarantees.md: "`flush`, `drain`, `close` and a normal exit hand the waiting jobs
    over".

    A flush skips a hidden worker. That may return the job later, which then needs another flush.
    """
    call, publisher = job.call, job.call.process
    workers = {member.process for member in job.members} - {publisher}
    faults = [fault for worker in workers for fault in outages.between(publisher, worker)]
    flushed_at = _next_flush_end(publisher, call.ended_at)
    for _ in range(MOVES_MAX):
        if overlapping := near(faults, call.at, flushed_at, RECONNECT_S):
            returned_by = max(fault.at for fault in overlapping) + RECONNECT_S
            flushed_at = max(flushed_at, _next_flush_end(publisher, returned_by))
    return max(call.ended_at, min(flushed_at, publisher.ended_at))


def _next_flush_end(publisher: Process, after: float) -> float:
    flushes = [x for x in publisher.calls.values() if x.operation == "flush" and x.succeeded]
    return min((flush.ended_at for flush in flushes if flush.at > after), default=inf)


def _has_left(worker: Process, by: float, job: LostJob) -> bool:
    """Whether the node has closed, or has had a temporary worker that unsubscribed."""
    return worker.closing_at < by or _has_unsubscribed(worker, by, job)


def _has_unsubscribed(worker: Process, by: float, job: LostJob) -> bool:
    own = [each for each in job.members if each.process is worker]
    return any(each.left_at < min(by, worker.gone_at) for each in own)


def _sent(call: Call, at: float, ended_at: float) -> Call:
    sent = copy(call)
    sent.at, sent.ended_at = at, ended_at
    return sent


# ---------------------------------------------------------------- losses that need no report


def _was_passed_over(worker: Process, job: LostJob, outages: Outages) -> bool:
    """Whether the worker had ended and was hidden before the call, while another was listed."""
    downs = job.call.process.events("PeerDown", about=worker)
    return (
        worker in job.alternatives
        and any(worker.ended_at < down.at < job.call.at for down in downs)
        and any(_can_take(job, member, outages) for member in job.members)
    )


def _was_unsent_at_kill(call: Call, worker: Process, outages: Outages) -> bool:
    """guarantees.md: "A killed publisher loses its unsent messages"."""
    return call.process.killed_at < outages.read_by(call.process, worker, call.ended_at)


def _may_have_died_with(worker: Process, call: Call, outages: Outages) -> bool:
    """guide/work-queues.md: "A worker that dies loses its current job and its queued jobs".

    A worker that was dead before the call has acknowledged nothing, so that loss needs a report.
    """
    read_by = outages.read_by(call.process, worker, call.ended_at)
    return call.at < outages.dead_at(worker) and worker.killed_at < read_by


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


def _had_no_reachable_worker(job: LostJob, outages: Outages) -> bool:
    """A receipt without members is true if no worker could be reached for long."""
    call = job.call
    return not call.chosen_workers and all(_may_be_unknown(x, call, outages) for x in job.workers)


def _may_be_replaced_unseen(worker: Process, call: Call, outages: Outages) -> bool:
    """rare-failures.md: if "You replace a group's only worker just as a publisher starts", the job
    is lost without a report. A publisher also has no worker to name once that has begun to leave.
    """
    publisher = call.process
    if worker.closing_at > outages.read_by(publisher, worker, call.ended_at):
        return False
    is_new = not publisher.has_discovered(worker, call.at - PROPAGATION_S)
    has_left = worker.closing_at < call.ended_at + PROPAGATION_S
    return is_new or has_left or _has_drained_in_fault(worker, call, outages)


# ---------------------------------------------------------------- losses that need a report


def _has_cause(job: LostJob, outages: Outages) -> bool:
    publisher = job.call.process
    if job.call.target in POOLS:
        if "refused: full queue" in job.call.outcomes.values():
            return may_find_full_buffer(job.call)
        lacked_worker = _has_waited_without_worker(job, outages)
    else:
        lacked_worker = _had_nowhere_to_move(job, outages)
    return lacked_worker or any(
        outages.outlasts_resume(publisher, worker, call.at)
        or (worker is not publisher and outages.may_overflow(publisher, worker, call.at))
        or _has_ended_first(worker, call, outages)
        or _exited_while_disconnected(call, worker, outages)
        or (not call.chosen_workers and _may_be_unknown(worker, call, outages))
        for call, worker in job.ways
    )


def _has_waited_without_worker(job: LostJob, outages: Outages) -> bool:
    """detailed-guarantees.md: a publisher reports its waiting jobs "as `Lost` if their group has
    had no worker for `resume_s`", or has none when it closes.
    """
    publisher, served_at = job.call.process, job.call.at
    reports = [*publisher.events("Lost"), *publisher.warnings("waited", job.call.at)]
    reported_by = max((report.at for report in reports), default=inf) + SENDING_STEP_S
    for at in [sent.ended_at for sent in job.sendings[1:] if sent.ended_at <= reported_by]:
        if any(_is_reachable(member, job.call, at, outages) for member in job.members):
            served_at = at
        elif at - served_at > RESUME_S - RECONNECT_S or publisher.closing_at <= at:
            return True
    return False


def _is_reachable(member: Subscription, job: Call, at: float, outages: Outages) -> bool:
    has_joined = member.groups[job.target] + PROPAGATION_S < at < member.left_at
    return has_joined and outages.long_outage_around(job.process, member.process, at) is None


def _had_nowhere_to_move(job: LostJob, outages: Outages) -> bool:
    """detailed-guarantees.md: "If there is none, or the message was for one client or had a key, it
    reports `Lost`". A worker that drains returns only a job that was sent after it had begun to.
    """
    call = job.call
    may_be_returned = any(
        _has_unsubscribed(worker, job.sendings[0].ended_at, job)
        or _has_just_begun_to_drain(worker, call, outages)
        for worker in job.possible_workers
    )
    if not may_be_returned:
        return False
    return call.called.key is not None or not any(_can_take(job, x, outages) for x in job.members)


def _has_just_begun_to_drain(worker: Process, call: Call, outages: Outages) -> bool:
    closing_at = worker.closing_at
    return closing_at < call.ended_at and call.at < outages.read_by(
        worker, call.process, closing_at
    )


def _can_take(job: LostJob, member: Subscription, outages: Outages) -> bool:
    """Whether the publisher had to list this member, from the call until the job's last move."""
    call, worker, moved_by = job.call, member.process, job.sendings[0].ended_at
    publisher = call.process
    faults = [fault for fault in outages.between(publisher, worker) if not is_short(fault)]
    return (
        not member.opened.is_temporary
        and member.left_at > moved_by
        and (worker is publisher or publisher.has_discovered(worker, call.at - PROPAGATION_S))
        and _join_is_known(worker, member.groups[call.target], call, outages)
        and not near(faults, call.at, moved_by, RECONNECT_S)
    )


def _has_ended_first(worker: Process, call: Call, outages: Outages) -> bool:
    """failures.md: "The worker's node dies while the job is on its way"."""
    was_killed = worker.killed_at < outages.read_by(call.process, worker, call.ended_at)
    return was_killed or _has_drained_in_fault(worker, call, outages)


def _has_drained_in_fault(worker: Process, call: Call, outages: Outages) -> bool:
    """Whether the worker may have drained without waiting for the job.

    rare-failures.md allows that if its node drains "while it has no connection to the publisher". A
    short outage of either node is no such case. A backlog is one only if `drain` has raised, or in
    a sharded scope if the publisher "has not routed the job yet".
    """
    publisher, closing_at = call.process, worker.closing_at
    if closing_at > outages.read_by(publisher, worker, call.ended_at):
        return False
    faults = outages.between(publisher, worker) + outages.of_discovery(publisher, worker)
    faults = [fault for fault in faults if not is_short(fault)]
    since = min(call.at, closing_at)
    if near(faults + outages.stalls, since, worker.last_record_at, RECONNECT_S):
        return True
    has_timed_out = any(x.operation == "drain" and x.error for x in worker.calls.values())
    is_unrouted = is_sharded(call.target) and not call.returned.has_members
    is_behind = outages.is_behind(since, worker.last_record_at, publisher, worker)
    return is_behind and (has_timed_out or is_unrouted)


def _exited_while_disconnected(call: Call, worker: Process, outages: Outages) -> bool:
    """guarantees.md: "So does a publisher that exits while disconnected, but it logs a warning."

    A closing node waits for longer than a short outage. rare-failures.md: it also gives up on a
    peer that "accepts them slowly".
    """
    publisher = call.process
    if publisher.closing_at > outages.read_by(publisher, worker, call.ended_at):
        return False
    period = call.at, publisher.last_record_at
    if near(outages.stalls, *period, 0) or outages.is_behind(*period, publisher, worker):
        return True
    return outages.long_outage_around(publisher, worker, call.at) is not None


# ---------------------------------------------------------------- what the publisher knew


def _is_found_next(worker: Process, call: Call) -> bool:
    """`publish`: a new publisher spreads its first jobs "over the workers that it discovers"."""
    is_known = partial(call.process.has_discovered, worker)
    return not is_known(call.at) and is_known(call.at + PROPAGATION_S)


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


RULES: Final = (silent_job_loss, needless_job_loss)
