"""The publications for a peer that has no link. `engine/membership/holds.py` decides how long."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import islice

from crdtpubsub.links.batch import batch_in
from crdtpubsub.links.budget import Budget
from crdtpubsub.links.streams import GAP, Entry, SendCounters, Stream
from crdtpubsub.wire.messages import MESSAGE


class Held:
    """The unacknowledged and the new publications for one node, oldest first."""

    __slots__ = (
        "_budget",
        "_sent",
        "bytes",
        "entries",
        "publications",
        "since",
        "stalled",
        "stream",
    )

    def __init__(self, stream: Stream, sent: SendCounters, budget: Budget) -> None:
        self.stream = stream
        self.entries: deque[Entry] = deque()
        self.bytes = 0
        self.publications = 0
        self.since = 0.0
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
        record, _, _, publications = entry
        self.bytes += len(record)
        self.publications += publications
        self._budget.charge(record)

    def _uncount(self, entry: Entry) -> None:
        self.bytes -= len(entry[0])
        self.publications -= entry[3]
        self._budget.release(entry[0])

    def _first_unsent(self) -> int:
        sent = self.stream.sent_max - self.stream.published
        for index, entry in enumerate(self.entries):
            if sent <= 0:
                return index
            sent -= max(entry[1], 0)
        return len(self.entries)

    def unsent(self) -> list[Entry]:
        """Return the entries that have no numbers yet, and so may still change."""
        return [*islice(self.entries, self._first_unsent(), None)]

    def replace_unsent(self, entries: list[Entry]) -> None:
        before = self.unsent()
        self.entries = deque([*islice(self.entries, self._first_unsent()), *entries])
        for entry in before:
            self._uncount(entry)
        for entry in entries:
            self._count(entry)

    def withdraw(self, entry: Entry) -> bool:
        """Remove an entry; return False if it is not among the unsent ones."""
        try:
            del self.entries[self.entries.index(entry, self._first_unsent())]
        except ValueError:
            return False
        self._uncount(entry)
        return True

    def take(self) -> deque[Entry]:
        """Remove and return all entries."""
        entries, self.entries = self.entries, deque()
        for record, _, _, _ in entries:
            self._budget.release(record)
        self.bytes = self.publications = 0
        return entries

    def shrink(
        self, bytes_max: int, now: float, *, harmless: bool = False, left: bool = False
    ) -> None:
        """Drop the oldest entries until the rest fits `bytes_max`.

        Expired ones are no loss, and neither are the replies for a node that has `left`.
        """
        stream, position = self.stream, self.stream.published
        lost: list[Entry] = []
        while self.entries and self.bytes > bytes_max:
            _, kind, (since, max_age_ms), publications = entry = self.entries.popleft()
            self._uncount(entry)
            if kind == GAP:
                stream.gap_due = True
            elif position >= stream.sent_max and 0 < max_age_ms < 1000 * (now - since):
                self._sent.expired += publications
                stream.settled += publications
            else:
                position += kind
                lost.append(entry)
        harmless = harmless and not any(map(_is_addressed, lost))
        self._sent.skip(stream, lost, harmless=harmless or (left and all(map(_is_reply, lost))))

    def recount(self) -> None:
        """Repair the counts after an interrupt. The caller clears the budget first."""
        self.bytes = self.publications = 0
        for entry in self.entries:
            self._count(entry)


def _is_addressed(entry: Entry) -> bool:
    """Return whether an entry has a direct message or a job, which is never sent on a guess."""
    batch = batch_in(entry)
    return batch is not None and any(to.kind == MESSAGE and to.client for to in batch.envelopes)


def _is_reply(entry: Entry) -> bool:
    """Return whether the only publications of an entry are replies."""
    batch = batch_in(entry)
    return batch is not None and all(to.kind != MESSAGE for to in batch.envelopes)
