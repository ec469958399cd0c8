"""The queue of a client with a `prefetch`, which counts its waiting readers.

The rule: a reader ends its wait before it takes an item. In the opposite order, the node could find
an empty queue and a waiting reader, and accept a second job for a reader that has just got one.
"""

from __future__ import annotations

from collections.abc import Callable

from crdtpubsub._crdt.delta import Traits
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox, QueueTotals
from crdtpubsub._runtime.clients.message import Exit, Message


class PrefetchMailbox(Mailbox):
    """Implements `Worker` of `_protocol/delivery/prefetch/offers.py`."""

    __slots__ = ("_on_place_freed", "_prefetch", "_refused_bytes", "_waiting_readers", "end_wait")

    traits = Traits(has_prefetch=True)
    has_prefetch = True

    def __init__(
        self,
        scope: str,
        client: str,
        fan_out: QueueTotals,
        options: ClientOptions,
        on_place_freed: Callable[[str], object],
    ) -> None:
        """`on_place_freed` gets the client's id. A reader calls it, without the node's lock."""
        super().__init__(scope, client, fan_out, options)
        assert options.prefetch is not None
        self._prefetch = options.prefetch
        self._on_place_freed = on_place_freed
        self._waiting_readers: set[object] = set()
        # No Python method: an interrupt at its start would leave the reader counted for good.
        self.end_wait = self._waiting_readers.discard  # type: ignore[method-assign, assignment]
        self._refused_bytes = 0  # the size of a job that did not fit, and may be sent again

    def free_places(self, size_bytes: int = 0) -> int:
        """Requires the node's lock. A job that would overflow the queue finds no place."""
        self._fan_out.deliver_batch()
        self._refused_bytes = max(self._refused_bytes, size_bytes)
        if not self.has_room(self._refused_bytes):
            return 0
        self._refused_bytes = 0
        return min(self._prefetch + len(self._waiting_readers), self.max_pending) - self._messages

    def begin_wait(self, reader: object) -> None:
        self._waiting_readers.add(reader)
        self._report_free_places()

    def take(self) -> Message | Exit | None:
        items = self.take_many(1)
        return items[0] if items else None

    def take_many(self, at_most: int) -> list[Message | Exit]:
        if at_most > 1 and self._waiting_readers:  # each of them has made room for one job
            self.flush()
            at_most = min(at_most, max(self._messages - len(self._waiting_readers), 1))
        taken = super().take_many(at_most)
        try:
            self._report_free_places()  # also if nothing was taken: messages may have expired
        except BaseException:
            self.give_back(taken)
            raise
        return taken

    def discard_expired(self) -> None:
        expired_before = self.expired
        super().discard_expired()
        if self.expired != expired_before:
            self._report_free_places()

    def _report_free_places(self) -> None:
        if not self.closed and self._messages < self._prefetch + len(self._waiting_readers):
            self._on_place_freed(self.client)
