"""Rules about the results and the duration of calls."""

from math import inf
from typing import Final

from tests.histories import records
from tests.histories.history import MESSAGE_OPERATIONS, Call, History, Process
from tests.histories.outages import IN_FLIGHT_S, Outages, is_global, near, sent_much
from tests.histories.rules import Violations
from tests.histories.settings import POOLS, RECONNECT_S, RESUME_S, SETTLE_S, UPLINK

LATENESS_S: Final = 3.0
AMPLE_TIMEOUT_S: Final = 3.0
"""A call with a shorter timeout may fail in a healthy cluster."""
HEALTHY_OUTCOMES: Final = {"queued", "delivered", "refused: no such member"}
INJECTION_S: Final = 0.1
"""The driver records the start of a fault just before it takes effect."""


def hang(history: History, outages: Outages) -> Violations:
    """Enforces the timeout of each call, and "Backpressure is bounded": `publish` "waits until the
    peer has been down for 10 s, or has accepted nothing for `resume_s`".

    failures.md, on full buffers: "A call with a timeout waits up to that."
    On overload: "`subscribe` and `join` wait for a slow peer for up to `resume_s`", and "Failure
    detection takes up to eight times as long on a node that lacks CPU time", also in an outage.
    A reader slows a publisher "until it has read nothing for `resume_s`".
    """
    for call in history.calls():
        process, limit_s = call.process, call.called.limit_s
        until = min(call.ended_at, process.aborted_at, process.last_record_at)
        if until - call.at <= limit_s + LATENESS_S:
            continue
        sent_by = call.at + RESUME_S if call.is_paced else call.at  # it first waits for credit
        if not call.wait_s and call.target and sent_much(process, call.at - RESUME_S, sent_by):
            limit_s = max(limit_s, outages.caught_up_at(call.at) - call.at + RESUME_S)
        is_overloaded = process.is_throttled or outages.is_behind(call.at, until)
        if call.operation == "subscribe" and is_overloaded:
            limit_s = RESUME_S
        if call.operation == "close":  # it waits as long as a peer makes progress
            limit_s += outages.caught_up_at(call.at) - call.at
        if call.is_paced:
            limit_s += RESUME_S
        stopped_s = sum(
            max(0, min(stall.at, until) - max(stall.since, call.at))
            for stall in process.all(records.Stalled) + outages.stalls
        )
        if call.ended_at == inf:  # a process that is killed while it is paused records no stall
            stopped_s += sum(
                pause.at - pause.since
                for pause in near(outages.touching(process), until, until, 0)
                if pause.process
            )
        if until - call.at - stopped_s > limit_s + LATENESS_S:
            yield call.at, str(call)


def wrong_reply(history: History, outages: Outages) -> Violations:
    """Enforces guide/requests.md: "`request` sends data to one member of a channel, and returns
    that member's reply".
    """
    for call in history.calls("request"):
        if call.succeeded and call.returned.reply != [call.process.name, call.called.number]:
            yield call.at, f"{call} returned the reply to {call.returned.reply}"


def lost_reply(history: History, outages: Outages) -> Violations:
    """Enforces failures.md: "If the caller's or the receiver's process pauses, the request stays
    open", and the guarantee that a paused node "delivers the messages that it had not yet sent".
    """
    for worker in history.processes.values():
        for reply in worker.all(records.Replying):
            caller = history.processes[reply.origin]
            call = caller.calls[reply.number]
            healed_at = outages.healed_at(worker, caller, reply.at)
            if call.succeeded or outages.may_overflow(worker, caller, reply.at):
                continue
            if healed_at > reply.at and outages.outlasts_resume(worker, caller, reply.at):
                continue
            due_at = outages.read_by(worker, caller, healed_at)
            if min(call.ended_at, caller.gone_at, worker.gone_at) > due_at:
                yield call.at, f"{worker} answered {reply.at - call.at:.2f} s after {call}"


def needless_failure(history: History, outages: Outages) -> Violations:
    """Enforces "Messages arrive once and in order": without a fault, no call fails."""
    for call in history.calls(*MESSAGE_OPERATIONS, "list", "flush", "drain"):
        failed = call.error not in ("", "cancelled", "ClosedError")
        if not failed and {*call.outcomes.values()} <= HEALTHY_OUTCOMES:
            continue
        if call.called.limit_s < AMPLE_TIMEOUT_S or call.ended_at > history.ended_at:
            continue
        if _has_met_backlog(call, outages):
            continue
        if call.receiver is None:
            faults = outages.all + outages.endings
        elif call.receiver.gone_at > call.ended_at:
            faults = outages.between(call.process, call.receiver)
        else:
            continue
        cluster_start = records.Fault("start", history.run.at, at=history.run.at)
        faults = near([*faults, *outages.stalls], call.at, call.ended_at, RESUME_S)
        if not faults and not near([cluster_start], call.at, call.at, RECONNECT_S):
            yield call.at, str(call)


def _has_met_backlog(call: Call, outages: Outages) -> bool:
    """failures.md: "A call with a timeout waits up to that", if its peer is overloaded."""
    peers = [call.receiver] if call.receiver else []
    if call.operation == "request":
        peers = peers or call.receivers
    if not peers:
        return outages.is_behind(call.at, call.ended_at)
    return outages.is_behind(call.at, call.ended_at, call.process, *peers)


def false_flush(history: History, outages: Outages) -> Violations:
    """Enforces "`flush` and `drain` wait until the peers have acknowledged your messages, or raise
    a `DrainError`". rare-failures.md exempts a peer that "was already down before the call".

    The judge is sure that a message had not arrived only if a fault blocked its way all the time.
    """
    for flush in history.calls("flush", "drain"):
        publisher = flush.process
        faults = near(history.faults, flush.ended_at, flush.ended_at, 0) if flush.succeeded else []
        for fault in faults:
            earlier = [
                call
                for call in publisher.calls.values()
                if call.operation in ("broadcast", "job", "send")
                and call.succeeded
                and fault.since + INJECTION_S < call.at <= call.ended_at < flush.at
            ]
            pending = [
                f"{peer} did not have {call}"
                for peer in history.processes.values()
                if _blocks(fault, publisher, peer) and _must_await(flush, peer, fault)
                for call in earlier
                if _was_pending(call, peer, flush)
                and not _may_have_moved_later(call, flush, fault, history)
            ]
            if pending and flush.ended_at < fault.at - INJECTION_S:
                yield flush.at, f"{flush}, but {pending[0]}"
                break


def _blocks(fault: records.Fault, sender: Process, receiver: Process) -> bool:
    if sender is receiver:
        return False
    if fault.name == "pause":
        return fault.process == receiver.name
    ways = ([sender.host, receiver.host], [sender.host, UPLINK], [UPLINK, receiver.host])
    return is_global(fault) or any(way in fault.ways for way in ways)


def _must_await(flush: Call, peer: Process, fault: records.Fault) -> bool:
    """Whether the peer was running, and not hidden at the node that flushed."""
    node = flush.process
    if peer.started.at > flush.at or peer.gone_at < flush.ended_at:
        return False
    changes = [
        event
        for event in node.events("PeerUp", "PeerDown", "PeerLeft", about=peer)
        if event.at < flush.at + IN_FLIGHT_S  # the reader of the events lags
    ]
    if changes:
        return changes[-1].name == "PeerUp" and changes[-1].at < flush.at
    # A node that has never reached its broker cannot know that it has no peers.
    lacks_broker = is_global(fault) or [node.host, UPLINK] in fault.ways
    is_in_time = flush.ended_at < node.started.at + RESUME_S
    return lacks_broker and fault.since + INJECTION_S < node.started.since and is_in_time


def _may_have_moved_later(call: Call, flush: Call, fault: records.Fault, history: History) -> bool:
    """A hidden worker, which the flush has skipped, may return a job afterwards."""
    if call.target in POOLS:  # the receipt does not say which worker had the job first
        workers = {x.process for x in history.subscriptions() if call.target in x.groups}
        return any(
            worker.started.at < flush.at < worker.gone_at and not _must_await(flush, worker, fault)
            for worker in workers - {call.process}
        )
    is_awaited = all(_must_await(flush, worker, fault) for worker in call.chosen_workers)
    return call.has_moved and not is_awaited


def _was_pending(call: Call, peer: Process, flush: Call) -> bool:
    """Whether the message was still on its way, and not refused, dropped or rerouted."""
    lost = [event for event in call.process.events("Lost", about=peer) if event.at > call.at]
    if peer in call.receivers:
        # `Lost` with the reason `unknown`: "they were in flight and may have arrived".
        return all(event.at > flush.at for event in lost) and all(
            each.at > flush.ended_at
            for each in call.deliveries
            if each.subscription.process is peer
        )
    if call.operation == "job" or any(event.at < flush.ended_at + SETTLE_S for event in lost):
        return False
    if call.outcomes.get(peer) == "queued":
        return True
    return (
        not call.wait_s
        and not call.process.events("PeerUp")
        and any(
            each.is_addressed_by(call) and each.opened.at < call.process.started.since
            for each in peer.subscriptions.values()
        )
    )


RULES: Final = (hang, wrong_reply, lost_reply, needless_failure, false_flush)
