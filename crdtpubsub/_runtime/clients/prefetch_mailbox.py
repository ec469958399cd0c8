"""The queue of a client with a `prefetch`, which counts its waiting readers.

The rule: a reader ends its wait before it takes an item. In the opposite order, the node could find
an empty queue and a waiting reader, and accept a second job for a reader that has just got one.
"""

from crdtpubsub._crdt.delta import Traits
from crdtpubsub._runtime.clients.desk import Holder
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox, QueueTotals
from crdtpubsub._runtime.clients.message import Exit, Message
from crdtpubsub._util.system import monotonic


class PrefetchMailbox(Mailbox):
    __slots__ = ("_has_polled", "_waiting_readers", "end_wait", "prefetch")

    traits = Traits(has_prefetch=True)
    has_prefetch = True

    def __init__(
        self, scope: str, client: str, fan_out: QueueTotals, options: ClientOptions
    ) -> None:
        super().__init__(scope, client, fan_out, options)
        assert options.prefetch is not None
        self.prefetch = options.prefetch
        self._waiting_readers: set[object] = set()
        # No Python method: an interrupt at its start would leave the reader counted for good.
        self.end_wait = self._waiting_readers.discard  # type: ignore[method-assign, assignment]
        self._has_polled = False  # that counts as one waiting reader, until a read gets an item

    def jobs_wanted(self) -> int:
        return self.prefetch + max(len(self._waiting_readers), self._has_polled)

    def on_polled(self) -> None:
        self._has_polled = True
        self._report_free_places()

    def begin_wait(self, reader: object) -> None:
        self._waiting_readers.add(reader)
        self._report_free_places()

    def take(self, loop: Holder | None = None) -> Message | Exit | None:
        if self._messages:
            self._has_polled = False
        item = super().take(loop)
        if item is None:  # the reader now waits or has polled, and reports that
            return None
        try:
            self._report_free_places()
        except BaseException:
            self.give_back((item,))
            raise
        return item

    def take_many(self, at_most: int, loop: Holder | None = None) -> list[Message | Exit]:
        if at_most > 1 and self._waiting_readers:  # each of them has made room for one job
            self.flush()
            at_most = min(at_most, max(self._messages - len(self._waiting_readers), 1))
        if self._messages:
            self._has_polled = False
        taken = super().take_many(at_most, loop)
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
        desk = self.desk
        if desk is None or not desk.demands:
            return
        if desk.is_watched and desk.can_defer_credit(monotonic()):
            return
        if self._messages < self.jobs_wanted():
            desk.notify()
