"""Rules about what the processes logged, and how they exited."""

import logging
import re
from math import inf
from typing import Final

from tests.histories import records
from tests.histories.history import History, Process
from tests.histories.outages import IN_FLIGHT_S, Outages, near, sent_much
from tests.histories.rules import Violations
from tests.histories.settings import KEYS, PROPAGATION_S, RECONNECT_S, RESUME_S

REPEAT_S: Final = 60.0
"""monitoring.md: "A warning about one client or peer is repeated at most once a minute"."""
BEHIND_S: Final = 5.0
BEHIND_FOR_S: Final = 15.0
"""`peer_behind` is about a peer that has stayed `BEHIND_S` behind for this long."""


def crash(history: History, outages: Outages) -> Violations:
    """Enforces monitoring.md, where an `ERROR` is "a library bug", and that no process hangs.
    An undocumented exception in the workload is recorded as an error too.
    """
    for _, crashed in history.all(records.Crashed):
        yield crashed.at, f"{crashed.process}: {crashed.text[-1500:]}"
    for name, log in history.all(records.Logged):
        if log.level > logging.WARNING:
            yield log.at, f"{name}: {log.text[-1500:]}"


def needless_warning(history: History, outages: Outages) -> Violations:
    """Enforces monitoring.md: "A healthy cluster logs no warnings, even while it starts or
    restarts."
    """
    kills = [fault for fault in outages.endings if fault.name == "kill"]
    causes = outages.all + outages.stalls + outages.backlogs + kills
    deleted_at = min((each.at for _, each in history.all(records.DirectoryDeleted)), default=inf)
    for name, log in history.all(records.Logged):
        has_own_rule = log.name in ("peer_behind", "slow_reader")
        if log.level != logging.WARNING or has_own_rule:
            continue
        if near(causes, log.at, log.at, RESUME_S + REPEAT_S):
            continue
        process = history.processes.get(name)
        if process and sent_much(process, log.at - REPEAT_S, log.at):
            continue
        if _is_about_closing_receiver(log, history):
            continue
        if "was deleted, and is restored" in log.text and deleted_at < log.at:
            continue
        if log.name == "jobs_taken_up" and near(outages.seed_absences, log.at, log.at, REPEAT_S):
            continue  # a script that has reached no seed has saved its jobs
        if log.name == "jobs_taken_up" and _follows_sigterm_of_last_service(log.at, history):
            continue
        if "key_without_owner" in log.text and _may_lack_owner(process, log.at, history, outages):
            continue
        if not (process and _is_documented_at_exit(process, log, outages)):
            yield log.at, f"{name}: {log.text}"


def _follows_sigterm_of_last_service(at: float, history: History) -> bool:
    """Unlike a drain, `SIGTERM` finishes no jobs. They are saved if no other node stays."""
    services = [each for each in history.processes.values() if each.is_service]
    return any(
        not any(
            other.started.at + PROPAGATION_S < ended.closing_at < other.gone_at - RECONNECT_S
            for other in services
        )
        for ended in services
        if ended.was_terminated and at - REPEAT_S < ended.closing_at < at
    )


def _may_lack_owner(publisher: Process, at: float, history: History, outages: Outages) -> bool:
    """failures.md: a new node drops a message with a key if no seed runs, or if it finds no other
    node at its broker. Over a broker, the judge demands that there was no member to find.
    """
    if not history.run.has_broker:
        return bool(near(outages.seed_absences, at, at))
    known_at = at - PROPAGATION_S - outages.connect_s
    has_owner = any(
        each.groups.get(KEYS, inf) < known_at and at < each.left_at
        for each in history.subscriptions()
    )
    return at < publisher.started.at + RECONNECT_S and not has_owner


def _is_about_closing_receiver(log: records.Logged, history: History) -> bool:
    """A `send` may reach a service that has just closed, and then cannot move."""
    return "their receiver had closed or left" in log.text and any(
        process.is_service and log.at - REPEAT_S < process.closing_at < log.at
        for process in history.processes.values()
    )


def _is_documented_at_exit(process: Process, log: records.Logged, outages: Outages) -> bool:
    """The last node with streams warns that they are lost, and a script that it reached no seed.
    `SIGTERM` may leave direct messages unread.
    """
    if log.at < process.closing_at:
        return False
    if process.is_service:
        return "stream" in log.text or (process.was_terminated and "still unread" in log.text)
    return bool(near(outages.seed_absences, process.started.since, log.at, 0))


def false_peer_behind(history: History, outages: Outages) -> Violations:
    """Enforces reference/warnings.md on `peer_behind`: "A peer has stayed over 5 s behind the
    messages of this node for 15 s."
    """
    for process in history.processes.values():
        for log in process.all(records.Logged):
            if log.name == "peer_behind":
                words = re.findall(r"[\w-]+", log.text)
                peers = [x for x in history.processes.values() if x.name in words]
                if not any(_has_lagged(x, process, log.at, outages) for x in peers):
                    yield log.at, f"{process}: {log.text}"


def _has_lagged(peer: Process, process: Process, until: float, outages: Outages) -> bool:
    """A node sees a lag by its acknowledgements, so both directions count."""

    def lag_s(at: float) -> float:
        ways = (process, peer), (peer, process)
        return sum(at - outages.arrivals.unread_since(*way, at) for way in ways)

    since = until - BEHIND_FOR_S + IN_FLIGHT_S
    seconds = range(int(BEHIND_FOR_S - 2 * IN_FLIGHT_S) + 1)
    return peer is not process and all(lag_s(since + x) > BEHIND_S - IN_FLIGHT_S for x in seconds)


def unused_pipes(history: History, outages: Outages) -> Violations:
    """Enforces that "nodes on Linux without `bind`, seeds, a broker or a secret use pipes"."""
    if history.run.transport == "local":
        for process in history.survivors:
            if not any(closing.pipe_writes for closing in process.all(records.Closing)):
                yield history.ended_at, f"{process} has written to no pipe"


RULES: Final = (crash, needless_warning, false_peer_behind, unused_pipes)
