"""The messages for a peer that cannot be sent yet.

The rule: an entry that was sent on an earlier link keeps its number, because the peer may have it.
Only unsent entries can be withdrawn or replaced.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from crdtpubsub.delivery.buffers.batch import batch_in
from crdtpubsub.delivery.buffers.budget import Budget
from crdtpubsub.delivery.buffers.entry import GAP, Barrier, QueueEntry, RemovalEntry, Unrouted
from crdtpubsub.delivery.buffers.streams import SendCounters, Stream
from crdtpubsub.wire.messages import MESSAGE


@dataclass(eq=False, repr=False, slots=True)
class Held:
    """The messages for one node, oldest first.

    Either the node has no link, and `engine/membership/holds.py` decides how long they are kept.
    Or the node is `linked`, and the first entry is `Unrouted`. The held entries then follow the
    entries in the node's outbox.
    """

    stream: Stream
    _sent: SendCounters
    _budget: Budget
    entries: deque[QueueEntry] = field(default_factory=deque)
    unrouted: deque[Unrouted] = field(default_factory=deque)  # those among the entries
    linked: bool = False
    bytes: int = 0
    publications: int = 0
    since: float = 0.0
    stalled: bool = False  # a publisher timed out on this peer; others no longer wait for it

    def add(self, entry: QueueEntry) -> None:
        """Append an entry. Repeating the last call has no effect, so gaps in a row are one."""
        if not self.entries or self.entries[-1] is not entry:
            self.entries.append(entry)
            self._count(entry)
            if isinstance(entry, Unrouted):
                self.unrouted.append(entry)

    def extend(self, entries: Iterable[QueueEntry]) -> None:
        for entry in entries:
            self.add(entry)

    def _count(self, entry: QueueEntry) -> None:
        self.bytes += len(entry.record)
        self.publications += entry.publications
        self._budget.charge(entry.record)

    def _uncount(self, entry: QueueEntry) -> None:
        self.bytes -= len(entry.record)
        self.publications -= entry.publications
        self._budget.release(entry.record)

    def _first_number(self) -> int:
        stream = self.stream
        return stream.sent_max if self.linked else stream.published + len(stream.removals)

    def _first_unsent(self) -> int:
        sent = self.stream.sent_max - self._first_number()
        for index, entry in enumerate(self.entries):
            if sent <= 0:
                return index
            sent -= entry.messages
        return len(self.entries)

    def unsent(self) -> list[QueueEntry]:
        """Return the entries that have no numbers yet, and so may still change."""
        return [*islice(self.entries, self._first_unsent(), None)]

    def replace(self, successors: Mapping[QueueEntry, Sequence[QueueEntry]]) -> None:
        """Put other entries, or none, in the place of unsent ones."""
        self.entries = deque([new for old in self.entries for new in successors.get(old, (old,))])
        self.unrouted = deque([entry for entry in self.unrouted if entry not in successors])
        for old, entries in successors.items():
            self._uncount(old)
            for entry in entries:
                self._count(entry)

    def withdraw(self, entry: QueueEntry, successor: QueueEntry | None = None) -> bool:
        """Remove an entry, or replace it; return False if it is not among the unsent ones."""
        try:
            index = self.entries.index(entry, self._first_unsent())
        except ValueError:
            return False
        if successor is None:
            del self.entries[index]
        else:
            self.entries[index] = successor
            self._count(successor)
        self._uncount(entry)
        return True

    def take(self) -> deque[QueueEntry]:
        """Remove and return all entries."""
        entries, self.entries, self.unrouted = self.entries, deque(), deque()
        for entry in entries:
            self._budget.release(entry.record)
        self.bytes = self.publications = 0
        return entries

    def take_routed(self) -> deque[QueueEntry]:
        """Remove and return the entries before the first `Unrouted` one."""
        if not self.unrouted:
            return self.take()
        entries: deque[QueueEntry] = deque()
        while self.entries[0] is not self.unrouted[0]:
            entries.append(self.entries.popleft())
            self._uncount(entries[-1])
        return entries

    def shrink(
        self,
        bytes_max: int,
        now: float,
        *,
        harmless: bool = False,
        left: bool = False,
        counts_jobs: bool = False,
    ) -> None:
        """Drop the oldest entries until the rest fits `bytes_max`, and report those that are lost.

        Expired entries are no loss, and neither are the replies for a node that has `left`.
        """
        stream, position = self.stream, self._first_number()
        lost: list[QueueEntry] = []
        barriers: dict[str, Unrouted] = {}
        barrier_bytes = 0  # the barriers are put back, so they count against the limit
        while self.entries and self.bytes + barrier_bytes > bytes_max:
            entry = self.entries.popleft()
            self._uncount(entry)
            is_owed = entry.kind != GAP
            if isinstance(entry, Unrouted):
                del self.unrouted[0]
                is_owed = entry.is_owed(stream.node_id)
            if isinstance(entry, RemovalEntry):
                stream.removals.append(entry)
                position += 1
            elif isinstance(entry, Barrier):
                if entry.audience.scope not in barriers:
                    barrier_bytes += len(entry.record)
                barriers[entry.audience.scope] = entry
            elif not is_owed:
                stream.gap_due = True
            elif position >= stream.sent_max and 0 < entry.max_age_ms < 1000 * (now - entry.since):
                self._sent.expired += entry.publications
            else:
                position += entry.messages
                lost.append(entry)
        for barrier in barriers.values() if self.entries else ():  # later tokens rely on it too
            self.entries.appendleft(barrier)
            self.unrouted.appendleft(barrier)
            self._count(barrier)
        stream.gap_due |= bool(lost and stream.removals)  # their numbers may hide the loss
        if self.linked:  # the outbox has the next numbers
            stream.gap_due |= bool(lost)
            self._sent.lose(stream, unsent=lost, counts_jobs=counts_jobs)
        else:
            only_guesses = harmless and not any(map(_is_addressed, lost))
            only_replies = left and all(map(_is_reply, lost))
            harmless = only_guesses or only_replies
            self._sent.skip(stream, lost, harmless=harmless, counts_jobs=counts_jobs)

    def recount(self) -> None:
        """Repair the counts after an interrupt. The caller clears the budget first."""
        self.bytes = self.publications = 0
        self.unrouted = deque([entry for entry in self.entries if isinstance(entry, Unrouted)])
        for entry in self.entries:
            self._count(entry)


def _is_addressed(entry: QueueEntry) -> bool:
    """Return whether an entry has a direct message or a job, which is never sent on a guess."""
    if isinstance(entry, Unrouted):
        return not entry.audience.promised <= entry.served
    batch = batch_in(entry)
    return batch is not None and any(to.kind == MESSAGE and to.client for to in batch.envelopes)


def _is_reply(entry: QueueEntry) -> bool:
    """Return whether the only publications of an entry are replies."""
    batch = batch_in(entry)
    return batch is not None and all(to.kind != MESSAGE for to in batch.envelopes)
