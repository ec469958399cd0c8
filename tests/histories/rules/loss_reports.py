"""Counts the losses that publishers reported, so that no report excuses more than it says."""

import re
from dataclasses import dataclass, field
from typing import Final

from tests.histories.history import Call, History, Process

COUNT_FOR_PEER: Final = re.compile(r"(\d+) (?:(?:direct )?message\(s\) for|for|by) ([^\s,;]+)")
"""A number of messages and their receiver, in a warning or a `DrainError`."""
COUNTS_FOR_ANY_PEER: Final = (re.compile(r"cluster missed (\d+) message"),)


@dataclass(eq=False)
class Report:
    at: float
    count: int
    is_refusal: bool = False
    claims: list[list[Report]] = field(default_factory=list)
    """For each message that it counts: all the reports that could count that message."""


def _claim_one_of(reports: list[Report], tried: set[Report]) -> bool:
    """Use a report that has room, or make room by moving an earlier claim to another report.

    A job for an unknown group may be in a report about any node, so this is a bipartite matching.
    """
    for report in reports:
        if len(report.claims) < report.count:
            report.claims.append(reports)
            return True
    for report in reports:
        if report not in tried:
            tried.add(report)
            for index, earlier in enumerate(report.claims):
                if _claim_one_of(earlier, tried):
                    report.claims[index] = reports
                    return True
    return False


class LossReports:
    def __init__(self, history: History) -> None:
        self._history = history
        self._reports: dict[tuple[Process, Process], list[Report]] = {}

    def claim(self, call: Call, receivers: list[Process]) -> bool:
        """Count one message in a later report, however late. Return whether one had room."""
        later = []
        for receiver in receivers:
            for report in self._about(call.process, receiver):
                # `Refused` is about messages that "were not queued".
                is_contradicted = report.is_refusal and receiver in call.outcomes
                if call.at < report.at and not is_contradicted:
                    later.append(report)
        return _claim_one_of(later, tried=set())

    def _about(self, publisher: Process, receiver: Process) -> list[Report]:
        if (publisher, receiver) not in self._reports:
            reports = [
                Report(event.at, event.count, is_refusal=event.name == "Refused")
                for event in publisher.events("Lost", "Refused", about=receiver)
            ]
            # A closing node reports the same messages in events and in a warning.
            in_events = sum(each.count for each in reports if each.at > publisher.closing_at)
            for at, count in self._largest_count_at_exit(publisher, receiver):
                reports.append(Report(at, max(0, count - in_events)))
            self._reports[publisher, receiver] = reports
        return self._reports[publisher, receiver]

    def _largest_count_at_exit(
        self, publisher: Process, receiver: Process
    ) -> list[tuple[float, int]]:
        """Return the time and count of one warning or `DrainError`, or an empty list."""
        texts = [(log.at, log.text) for log in publisher.warnings("", publisher.closing_at)]
        drains = [call for call in publisher.calls.values() if call.operation == "drain"]
        texts += [(call.ended_at, call.returned.text) for call in drains if call.error]
        counts = [(at, self._count_in(text, publisher, receiver)) for at, text in texts]
        return sorted(counts, key=lambda each: each[1])[-1:]

    def _count_in(self, text: str, publisher: Process, receiver: Process) -> int:
        """A publisher knows only an address or id of a node that has never answered it."""
        is_nameless = not publisher.events("PeerUp", about=receiver)
        counts = [int(count) for each in COUNTS_FOR_ANY_PEER for count in each.findall(text)]
        for count, name in COUNT_FOR_PEER.findall(text):
            if name == receiver.name or (is_nameless and name not in self._history.processes):
                counts.append(int(count))
        return max(counts, default=0)
