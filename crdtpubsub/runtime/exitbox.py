"""An inbox for exits only, which takes a third of the memory of a `Mailbox`."""

from __future__ import annotations

from collections.abc import Sequence

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.runtime.inbox import Inbox
from crdtpubsub.runtime.mailbox import Mailbox
from crdtpubsub.runtime.message import Exit, Message, Run

__all__ = ["ExitBox"]


class ExitBox(Inbox):
    """The inbox of a client that is listed as a member but receives no messages.

    Thousands of browser tabs may have one each, and most never receive an exit. So the underlying
    `Mailbox` is created for the first exit or the first waiter.
    """

    __slots__ = ("_queue",)

    takes_messages = False
    dropped = expired = 0

    def __init__(self, scope: str, client: str) -> None:
        super().__init__(scope, client)
        self._queue: Mailbox | None = None

    def __len__(self) -> int:
        return 0 if self._queue is None else len(self._queue)

    @property
    def has_bell(self) -> bool:
        """Whether the underlying mailbox exists."""
        return self._queue is not None

    def _ensure_queue(self) -> Mailbox:
        if self._queue is None:
            queue = Mailbox(max_pending=1, overflow="drop_newest")
            # A reader may race with the runtime. CPython switches no thread in these two lines.
            if self._queue is None:
                self._queue = queue
        return self._queue

    @property
    def bell(self) -> Bell:  # type: ignore[override]  # never assigned
        """The bell that rings after each exit."""
        return self._ensure_queue().bell

    @property
    def exits_total(self) -> int:  # type: ignore[override]  # never assigned
        """The total number of exits queued so far."""
        return 0 if self._queue is None else self._queue.exits_total

    def ready(self) -> bool:
        """Return whether a reader can proceed without waiting."""
        return self.closed or len(self) > 0

    def take(self) -> Message | Exit | None:
        """Return the next exit, or None."""
        return None if self._queue is None else self._queue.take()

    def take_many(self, at_most: int) -> list[Message | Exit]:
        """Remove and return up to `at_most` exits."""
        return [] if self._queue is None else self._queue.take_many(at_most)

    def give_back(self, taken: Sequence[Message | Run | Exit]) -> None:
        """Put `taken` back at the head of the queue, after an interrupted read."""
        self._ensure_queue().give_back(taken)

    def put_exit(self, notice: Exit) -> None:
        """Queue an exit."""
        if not self.closed:
            self._ensure_queue().put_exit(notice)
