"""The messages for a peer that cannot be sent yet.

Messages are held for one of two reasons:

- The peer has no link. The held entries are then all that it has not acknowledged, and
  `_protocol/engine/membership/holds.py` decides how long they are kept.
- The peer has a link, but the first entry is `Unrouted`, so it waits for the peer's queue groups.
  Or it is a `Barrier`, a subclass that waits until the peer has seen a token. The earlier messages
  are then in the link's outbox, and `follows_outbox` is set.

An *entry* is an encoded record with one or more messages, a removal, a barrier, or the mark of a
gap. Each message and removal gets a number when it is first sent. `Stream.next_number` is the next
one to send, and goes back when a link breaks. `Stream.sent_max` is the first that was never used.

The rule: an entry that was sent on an earlier link keeps its number, because the peer may have it.
Only unsent entries can be withdrawn or replaced.

For example, a and b were sent as numbers 5 and 6. The link broke before they were acknowledged,
and then c was published. So `Stream.next_number` is back at 5, and `Stream.sent_max` is 7:

    entry      a    b    c
    number     5    6    none yet
    withdraw   no   no   yes

If `shrink` drops a, the next link starts at number 6. So a peer that lacks a detects the loss.
Only the entries for a peer without a link are ever dropped.

`shrink` never drops a removal. It moves it to `Stream.removals`, which the next link sends first.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, islice
from math import inf

from crdtpubsub._protocol.delivery.buffers.batch import batch_in
from crdtpubsub._protocol.delivery.buffers.budget import Budget
from crdtpubsub._protocol.delivery.buffers.entry import (
    GAP,
    Barrier,
    QueueEntry,
    RemovalEntry,
    Unrouted,
)
from crdtpubsub._protocol.delivery.buffers.streams import Outbound, Stream
from crdtpubsub._protocol.engine.effects import Guesses
from crdtpubsub._protocol.wire.messages import MESSAGE


class Held:
    """The held messages for one peer, oldest first."""

    __slots__ = (
        "_budget",
        "_outbound",
        "bytes",
        "entries",
        "follows_outbox",
        "is_absent",
        "publications",
        "since",
        "stalled",
        "stream",
        "unrouted",
    )

    def __init__(self, stream: Stream, outbound: Outbound, budget: Budget) -> None:
        self.stream = stream
        self._outbound = outbound
        self._budget = budget
        self.entries: deque[QueueEntry] = deque()
        self.unrouted: deque[Unrouted] = deque()  # the `Unrouted` ones among the entries
        self.follows_outbox = False  # the peer has a link, whose outbox has the earlier messages
        self.bytes = 0
        self.publications = 0
        self.since = 0.0  # when holding began
        self.stalled = False  # a publisher timed out at the high-water mark, so others pass it
        self.is_absent = False  # publishers have stopped waiting for the peer: see `queues.py`

    def set_absent(self, budget: Budget, *, is_absent: bool) -> None:
        """Note whether the peer is absent, and count the entries against `budget` from now on."""
        for entry in self.entries:
            self._budget.release(entry.record)
            budget.charge(entry.record)
        self._budget = budget
        self.is_absent = is_absent

    def add(self, entry: QueueEntry) -> None:
        """Append an entry, unless it is the last one already.

        So the call can be repeated after an interrupt, and consecutive gaps become one.
        """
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
        """Return the number of the first held message, to compare it with `Stream.sent_max`."""
        stream = self.stream
        if self.follows_outbox:  # whatever was sent is in the outbox, so all entries are unsent
            return stream.sent_max
        return stream.next_number + len(stream.removals)  # those removals are sent first

    def _index_of_first_unsent(self) -> int:
        number = self._first_number()
        for index, entry in enumerate(self.entries):
            if number >= self.stream.sent_max:
                return index
            number += entry.messages
        return len(self.entries)

    def numbered(self) -> list[tuple[int, QueueEntry]]:
        """Return each entry with the number that its first message has, or would get."""
        numbers = accumulate([x.messages for x in self.entries], initial=self._first_number())
        return [*zip(numbers, self.entries, strict=False)]

    def unsent(self) -> list[QueueEntry]:
        """Return the entries that have no numbers yet, and so may still change."""
        return [*islice(self.entries, self._index_of_first_unsent(), None)]

    def replace(self, successors: Mapping[QueueEntry, Sequence[QueueEntry]]) -> None:
        """Replace each of these unsent entries by its successors, which may be none."""
        self.entries = deque([new for old in self.entries for new in successors.get(old, (old,))])
        self.unrouted = deque([entry for entry in self.unrouted if entry not in successors])
        for old, entries in successors.items():
            self._uncount(old)
            for entry in entries:
                self._count(entry)

    def withdraw(self, entry: QueueEntry, successor: QueueEntry | None = None) -> bool:
        """Remove an entry, or replace it; return False if it is not among the unsent ones."""
        try:
            index = self.entries.index(entry, self._index_of_first_unsent())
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
        entries = self.entries
        # One statement, so that an interrupt cannot leave `unrouted` without its entries.
        self.entries, self.unrouted = deque(), deque()
        for entry in entries:
            self._budget.release(entry.record)
        self.bytes = self.publications = 0
        return entries

    def take_routed(self) -> deque[QueueEntry]:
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
        guesses: Guesses | None = None,
        left: bool = False,
        counts_direct: bool = False,
    ) -> None:
        """Drop the oldest entries until the rest fits `bytes_max`, and report those that are lost.

        Args:
            bytes_max: the size of the entries that may remain.
            now: the time, to find the entries that have expired. Those are no loss.
            guesses: report none of these broadcasts. The peer has ended, and it got them only
                because its members were unknown.
            left: report no lost replies. The peer has said goodbye, so no caller waits there.
            counts_direct: also report how many of the lost messages are direct, which is slow.
        """
        assert not self.follows_outbox
        stream = self.stream
        number = self._first_number()  # of the entry that is dropped next
        lost: list[QueueEntry] = []
        barriers: dict[str, Unrouted] = {}  # the last dropped one of each scope
        barrier_bytes = 0  # the barriers are put back, so they count against the limit
        while self.entries and self.bytes + barrier_bytes > bytes_max:
            entry = self.entries.popleft()
            self._uncount(entry)
            is_needed = entry.kind != GAP  # whether dropping the entry loses a message
            if isinstance(entry, Unrouted):
                del self.unrouted[0]
                is_needed = entry.is_needed_by(stream.node_id)
            # A sent entry counts as lost even if it has expired: its numbers must be skipped.
            was_sent = number < stream.sent_max
            has_expired = 0 < entry.max_age_ms < 1000 * (now - entry.since)
            if isinstance(entry, RemovalEntry):  # a removal is never lost
                stream.keep_removal(entry)
                number += 1
            elif isinstance(entry, Barrier):
                if entry.audience.scope not in barriers:
                    barrier_bytes += len(entry.record)
                barriers[entry.audience.scope] = entry
            elif not is_needed:  # the mark of a gap, or such a job: flag a gap, but report no loss
                stream.owe_gap()
            elif has_expired and not was_sent:
                self._outbound.expire(stream.node_id, entry)
            else:
                number += entry.messages
                lost.append(entry)

        # The remaining messages must still wait for the tokens of the dropped barriers. A barrier
        # also waits for the earlier tokens of its scope, so the last of each scope is put back.
        if self.entries:
            for barrier in barriers.values():
                self.entries.appendleft(barrier)
                self.unrouted.appendleft(barrier)
                self._count(barrier)

        # `skip` reports the loss on this node, and advances the stream past the lost numbers, from
        # which the peer detects it. If the kept removals take those numbers, the peer gets a gap.
        if lost and stream.removals:
            stream.owe_gap()
        only_guesses = _are_guesses(lost, guesses) if guesses else False
        only_replies = left and all(map(_has_only_replies, lost))
        is_harmless = only_guesses or only_replies
        self._outbound.skip(stream, lost, harmless=is_harmless, counts_direct=counts_direct)

    def recount(self) -> None:
        """Repair the counts after an interrupt. The caller clears the budget first."""
        self.bytes = self.publications = 0
        self.unrouted = deque([entry for entry in self.entries if isinstance(entry, Unrouted)])
        for entry in self.entries:
            self._count(entry)


def _are_guesses(entries: Iterable[QueueEntry], guesses: Guesses) -> bool:
    for entry in entries:
        if _has_direct_message(entry):
            return False
        if isinstance(entry, Unrouted):
            scopes = [entry.audience.scope]
        elif (batch := batch_in(entry)) is not None:
            scopes = [to.scope for to in batch.envelopes if to.kind == MESSAGE]
        else:  # a request for an acknowledgement, which is no message
            continue
        if any(entry.since > guesses.get(scope, -inf) for scope in scopes):
            return False
    return True


def _has_direct_message(entry: QueueEntry) -> bool:
    """The receiver of such a message certainly existed."""
    batch = None if isinstance(entry, Unrouted) else batch_in(entry)
    return batch is not None and any(to.kind == MESSAGE and to.client for to in batch.envelopes)


def _has_only_replies(entry: QueueEntry) -> bool:
    """A publication is a reply, or has the kind `MESSAGE`. Other kinds are no publications."""
    batch = batch_in(entry)
    return batch is None or all(to.kind != MESSAGE for to in batch.envelopes)
