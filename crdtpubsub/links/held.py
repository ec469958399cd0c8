"""The publications for a peer that has no link. `engine/membership/holds.py` decides how long."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from crdtpubsub.links.budget import Budget
from crdtpubsub.links.streams import GAP, Entry, SendCounters, Stream


class Held:
    """The unacknowledged and the new publications for one node, oldest first."""

    __slots__ = ("_budget", "_sent", "bytes", "entries", "publications", "stalled", "stream")

    def __init__(self, stream: Stream, sent: SendCounters, budget: Budget) -> None:
        self.stream = stream
        self.entries: deque[Entry] = deque()
        self.bytes = 0
        self.publications = 0
        self.stalled = False  # a publisher timed out on this peer; others no longer wait for it
        self._sent = sent
        self._budget = budget

    def add(self, entry: Entry) -> None:
        """Append an entry. Repeating the last call has no effect, so gaps in a row are one."""
        if not self.entries or self.entries[-1] is not entry:
            self.entries.append(entry)
            self._count(entry)

    def extend(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self.add(entry)

    def _count(self, entry: Entry) -> None:
        record, kind, _ = entry
        self.bytes += len(record)
        self.publications += max(kind, 0)
        self._budget.charge(record)

    def take(self) -> deque[Entry]:
        """Remove and return all entries."""
        entries, self.entries = self.entries, deque()
        for record, _, _ in entries:
            self._budget.release(record)
        self.bytes = self.publications = 0
        return entries

    def shrink(self, bytes_max: int, now: float, *, harmless: bool = False) -> None:
        """Drop the oldest entries until the rest fits `bytes_max`. Expired ones are no loss."""
        stream, lost = self.stream, 0
        while self.entries and self.bytes > bytes_max:
            record, kind, (since, max_age_ms) = self.entries.popleft()
            self.bytes -= len(record)
            self._budget.release(record)
            if kind == GAP:
                stream.gap_due = True
                continue
            self.publications -= kind
            numbered = stream.published + lost < stream.sent_max
            if not numbered and 0 < max_age_ms < 1000 * (now - since):
                self._sent.expired += kind
                stream.settled += kind
            else:
                lost += kind
        if lost:
            self._sent.skip(stream, lost, harmless=harmless)

    def recount(self) -> None:
        """Repair the counts after an interrupt. The caller clears the budget first."""
        self.bytes = self.publications = 0
        for entry in self.entries:
            self._count(entry)
