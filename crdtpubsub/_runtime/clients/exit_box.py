"""The inbox of a client with `max_pending=0`."""

from collections.abc import Sequence

from crdtpubsub._crdt.delta import Traits
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox, QueueTotals
from crdtpubsub._runtime.clients.message import Exit, Message, Run
from crdtpubsub._util.concurrency.bell import Bell


class ExitBox(Inbox):
    """The inbox of a client that is listed as a member but receives no messages.

    Thousands of browser tabs may have one each, and most never receive an exit. So the underlying
    `Mailbox` is created for the first exit or the first waiter.
    """

    __slots__ = ("_fan_out", "_queue")

    traits = Traits(has_queue=False)
    dropped = expired = 0
    gets_requests = False

    def __init__(
        self, scope: str, client: str, fan_out: QueueTotals, options: ClientOptions
    ) -> None:
        # `super()` would add 0.1 µs to each new client.
        Inbox.__init__(self, scope, client, options.outlives_drain, options.replace)
        self._fan_out = fan_out
        self._queue: Mailbox | None = None

    def __len__(self) -> int:
        return 0 if self._queue is None else len(self._queue)

    @property
    def has_bell(self) -> bool:
        return self._queue is not None

    def _ensure_queue(self) -> Mailbox:
        if self._queue is None:
            with self._fan_out.lock:
                if self._queue is None:
                    self._queue = Mailbox(fan_out=self._fan_out)
        return self._queue

    @property
    def bell(self) -> Bell:  # type: ignore[override]  # never assigned
        return self._ensure_queue().bell

    @property
    def exits_total(self) -> int:  # type: ignore[override]  # never assigned
        return 0 if self._queue is None else self._queue.exits_total

    def ready(self) -> bool:
        return self.closed or len(self) > 0

    def take(self, _loop: object = None) -> Message | Exit | None:
        return None if self._queue is None else self._queue.take()

    def take_many(self, at_most: int, _loop: object = None) -> list[Message | Exit]:
        return [] if self._queue is None else self._queue.take_many(at_most)

    def give_back(self, taken: Sequence[Message | Run | Exit]) -> None:
        self._ensure_queue().give_back(taken)

    def put_exit(self, notice: Exit) -> None:
        if not self.closed:
            self._ensure_queue().put_exit(notice)
