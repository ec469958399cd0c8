"""Rules about a short outage of one node that no other fault overlaps.

On a mesh, the node loses its connections to all peers instead of its broker.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import permutations
from typing import Final

from tests.histories import records
from tests.histories.history import Call, History, Process
from tests.histories.outages import IN_FLIGHT_S, Outages, is_short, near
from tests.histories.records import Fault
from tests.histories.rules import Violations
from tests.histories.settings import KEYS, PROPAGATION_S, RECONNECT_S, RECOVERY_S, RPC


def hidden_in_short_outage(history: History, outages: Outages) -> Violations:
    """Enforces "If one node loses its broker for up to 1.5 s, its members stay listed, its keys
    stay, and its callers get their replies." No node hides it, and it hides no node.
    """
    for outage in outages.short:
        for observer, peer in permutations(history.processes.values(), 2):
            is_affected = outage.host in (observer.host, peer.host)
            if not (is_affected and observer.has_discovered(peer, outage.since)):
                continue
            until = min(outage.at + RECOVERY_S, peer.gone_at, observer.gone_at)
            for down in observer.events("PeerDown", about=peer):
                if outage.since < down.at < until:
                    yield down.at, f"{observer} hid {peer} {_describe(outage)}"


def key_moved_in_short_outage(history: History, outages: Outages) -> Violations:
    """Enforces "If one node loses its broker for up to 1.5 s, its members stay listed, its keys
    stay, and its callers get their replies."

    "When a member joins or leaves, only that member's share of the keys moves." So a key that
    prefers one of two listed members always does.
    """
    jobs_by_key = defaultdict(list)
    for call in history.calls("job"):
        if call.called.key is not None and call.deliveries:
            jobs_by_key[call.called.key].append(call)
    for outage in outages.short:
        for jobs in jobs_by_key.values():
            for job in jobs:
                if outage.since < job.at < outage.at + RECOVERY_S:
                    yield from _key_moves(job, jobs, outage, outages)


def _key_moves(job: Call, same_key: list[Call], outage: Fault, outages: Outages) -> Violations:
    """Yield a violation if another job proves that the disconnected node owned the key."""
    worker = job.receivers[0]
    if worker.host == outage.host:
        return
    for other in same_key:
        owner = other.receivers[0]
        if (
            owner.host == outage.host
            and _must_be_listed(owner, job, outages)
            and _must_be_listed(worker, other, outages)
        ):
            moved = f"{worker} got key {job.called.key} {_describe(outage)}"
            yield job.at, f"{moved}, but {owner} got it with {other}"
            return


def _must_be_listed(worker: Process, job: Call, outages: Outages) -> bool:
    """Whether the publisher had to list the worker from the call until the delivery."""
    publisher = job.process
    known_at = job.at - 2 * PROPAGATION_S
    until = job.deliveries[0].at
    joins = [each for each in worker.all(records.JoinedGroup) if each.channel == KEYS]
    has_joined = any(outages.caught_up_at(x.at, publisher, worker) < known_at for x in joins)
    is_discovered = publisher is worker or publisher.has_discovered(worker, known_at)
    faults = [fault for fault in outages.all if not is_short(fault)] + outages.stalls
    is_calm = not near(faults, job.at, until, RECONNECT_S)
    return has_joined and is_discovered and is_calm and worker.gone_at > until


def request_failed_in_short_outage(history: History, outages: Outages) -> Violations:
    """Enforces "If one node loses its broker for up to 1.5 s, its members stay listed, its keys
    stay, and its callers get their replies." That node may be the worker or the caller.
    """
    for outage in outages.short:
        for call in _failed_requests(outage, history):
            workers = _workers_of(call, history, outages)
            if any(_owes_reply(worker, call, outage, outages) for worker in workers):
                yield call.at, f"{call} {_describe(outage)}"


def _failed_requests(outage: Fault, history: History) -> Iterator[Call]:
    """Yield the requests that failed, although their caller could wait for the recovery."""
    recovered_at = outage.at + RECOVERY_S
    for call in history.calls("request"):
        has_failed = call.error not in ("", "cancelled", "ClosedError")
        is_overlapping = call.at < recovered_at and outage.since < call.ended_at
        is_patient = call.at + call.wait_s > max(recovered_at, call.at + RECOVERY_S)
        if has_failed and is_overlapping and is_patient and call.ended_at < call.process.gone_at:
            yield call


def _workers_of(request: Call, history: History, outages: Outages) -> list[Process]:
    """If no member of the channel read it, any could have, unless a killed one was chosen."""
    if request.receiver:
        return [request.receiver]
    kills = [fault for fault in outages.endings if fault.name == "kill"]
    if request.receivers or request.target != RPC or near(kills, request.at, request.ended_at, 0):
        return request.receivers
    return [process for process in history.processes.values() if process.is_service]


def _owes_reply(worker: Process, request: Call, outage: Fault, outages: Outages) -> bool:
    """deployment.md: `drain` waits until "your code has answered the requests that it received"."""
    caller = request.process
    if outage.host not in (caller.host, worker.host):
        return False
    if not caller.has_discovered(worker, outage.since):
        return False
    if outages.is_behind(request.at, request.ended_at, caller, worker):
        return False
    if outages.may_overflow(caller, worker, request.at):
        return False
    if outages.may_overflow(worker, caller, outage.at):
        return False
    was_received = worker in request.receivers
    ends_at = worker.aborted_at if was_received else worker.gone_at
    return ends_at > min(request.ended_at, outage.at + RECOVERY_S) + IN_FLIGHT_S


def _describe(outage: Fault) -> str:
    return f"in an outage of {outage.host} that lasted {outage.at - outage.since:.2f} s"


RULES: Final = (hidden_in_short_outage, key_moved_in_short_outage, request_failed_in_short_outage)
