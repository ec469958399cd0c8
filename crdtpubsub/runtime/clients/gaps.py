"""The queue of a client with `on_gap`, which is told where messages may be missing."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtpubsub.runtime.clients.locking import exclusive_read
from crdtpubsub.runtime.clients.mailbox import Mailbox
from crdtpubsub.runtime.clients.message import Exit, Message

_GAP: Final = Exit("", "removed")
"""Marks a gap. As an `Exit` it keeps its place and is never dropped; no reader gets it."""

GAPS_MAX: Final = 1024
"""Beyond this many unread gaps, the next read calls `on_gap` at once."""


class GapMailbox(Mailbox):
    """A mailbox whose reads call `on_gap` when they reach a gap.

    Evicted messages leave their gap at the head of the queue, so they need no mark.
    """

    __slots__ = ("_gaps", "_on_gap", "_skipped", "_told")

    def call_on_gap(self, on_gap: Callable[[], object]) -> None:
        self._on_gap = on_gap
        self._gaps = 0  # marks in the queue
        self._skipped = 0  # gaps without a mark
        self._told = 0  # `_at_head` at the last call

    def __len__(self) -> int:
        return max(super().__len__() - self._gaps, 0)

    @property
    def _at_head(self) -> int:
        return self._skipped + (self.dropped if self.overflow == "drop_oldest" else 0)

    def put_gap(self) -> None:
        """Mark a gap behind the queued messages. The caller delivers the pending batch first."""
        if self._reader_lock is None:
            self._allocate()
        items = self._items
        if items and items[-1] is _GAP:  # atomic from here to the end
            return
        if self._gaps >= GAPS_MAX:
            self._skipped += 1
            return
        items += (_GAP,)
        self._gaps += 1
        self._exits += 1

    def put(self, message: Message, overflow: bool = True) -> bool:
        dropped = self.dropped
        if super().put(message, overflow):
            return True
        if self.dropped != dropped:
            self.put_gap()
        return False

    def take(self) -> Message | Exit | None:
        items = self.take_many(1)
        return items[0] if items else None

    def take_many(self, at_most: int) -> list[Message | Exit]:
        while True:
            if (items := self._take_until_gap(at_most)) is not None:
                return items
            self._tell(self._at_head)

    @exclusive_read  # or another reader could overtake the items that this one requeues
    def _take_until_gap(self, at_most: int) -> list[Message | Exit] | None:
        """Take the items before the next gap, or return None if `on_gap` is due first."""
        items = super().take_many(at_most)
        try:
            while True:  # a mark at the head needs no place any more
                if not items or items[0] is not _GAP:
                    break
                del items[0]  # atomic from here to the end of the loop body
                self._gaps -= 1
                self._skipped += 1
            # Read after the items, so that no eviction can come in between.
            if self._at_head == self._told:
                # No `if` in the comprehension: CPython can skip handlers there (cpython#130279).
                if self._gaps and True in (marks := [item is _GAP for item in items]):
                    self._requeue(items, marks.index(True))
                return items
            self._requeue(items, 0)
        except BaseException:
            self.give_back(items)
            raise
        return None

    def _requeue(self, items: list[Message | Exit], start: int) -> None:
        """Move `items[start:]` back to the head of the queue. An interrupt moves all or none."""
        later = items[start:]
        sizes = [item.size_bytes for item in later if not isinstance(item, Exit)]
        messages, exits, size_bytes = len(sizes), len(later) - len(sizes), sum(sizes)
        if self._reader_lock is None:
            self._allocate()
        newest_first = reversed(later)
        with self._reader_lock:
            del items[start:]  # atomic from here to the end
            self._leading_exits = 0
            self._exits += exits
            self._removed -= messages
            self._removed_bytes -= size_bytes
            self._fan_out.queued_bytes += size_bytes
            self._items.extendleft(newest_first)

    def _tell(self, at_head: int) -> None:
        """Call `on_gap`. If an interrupt ends the call, the next read repeats it."""
        self._told = at_head
        try:
            self._on_gap()
        except Exception:
            raise
        except BaseException:
            self._skipped += 1
            raise
