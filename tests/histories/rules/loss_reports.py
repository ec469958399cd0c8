"""Counts the losses that publishers reported, so that no report excuses more than it says."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from tests.histories.history import Call, History, Process
from tests.histories.outages import Outages
from tests.histories.settings import RECONNECT_S, RESUME_S, kill_detection_s

COUNT_FOR_PEER: Final = re.compile(r"(\d+) (?:job\(s\) for|message\(s\) for|for|by) ([^\s,;]+)")
"""A number of messages and their receiver, in a warning or a `DrainError`."""
COUNT_FOR_CLUSTER: Final = re.compile(r"cluster missed (\d+) message")


@dataclass
class Report:
    at: float
    unclaimed: int
    is_refusal: bool = False


class LossReports:
    def __init__(self, history: History, outages: Outages) -> None:
        self._history = history
        self._outages = outages
        self._reports: dict[tuple[Process, Process], list[Report]] = {}

    def claim(self, call: Call, receivers: list[Process]) -> bool:
        """Subtract one message from the first timely report. Return whether there was one."""
        for receiver in receivers:
            deadline = report_deadline(call, receiver, self._outages)
            for report in self._about(call.process, receiver):
                # `Refused` is about messages that "were not queued".
                is_contradicted = report.is_refusal and receiver in call.outcomes
                if report.unclaimed and call.at < report.at <= deadline and not is_contradicted:
                    report.unclaimed -= 1
                    return True
        return False

    def _about(self, publisher: Process, receiver: Process) -> list[Report]:
        if (publisher, receiver) not in self._reports:
            reports = [
                Report(event.at, event.count, is_refusal=event.name == "Refused")
                for event in publisher.events("Lost", "Refused", about=receiver)
            ]
            # A closing node reports the same messages in events and in a warning.
            in_events = sum(each.unclaimed for each in reports if each.at > publisher.closing_at)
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
        counts = [int(count) for count in COUNT_FOR_CLUSTER.findall(text)]
        for count, name in COUNT_FOR_PEER.findall(text):
            if name == receiver.name or (is_nameless and name not in self._history.processes):
                counts.append(int(count))
        return max(counts, default=0)


def report_deadline(call: Call, receiver: Process, outages: Outages) -> float:
    """Return the time by which a running publisher has to report the loss of a message.

    deployment/broker.md: for a process that may only have lost its connection, the other nodes
    "buffer its messages for 60 s".
    """
    publisher = call.process
    known_at = outages.read_by(publisher, receiver, call.ended_at)
    if receiver.gone_at < known_at:
        ended_at = max(known_at, receiver.last_record_at)
        known_at = ended_at + kill_detection_s(outages.round_trip_s) + RESUME_S
    return outages.healed_at(publisher, receiver, known_at) + RECONNECT_S
