"""The `for` loops and `handle` calls that read local clients. `drain` waits for them.

In this module, a *loop* is one such reader, not the event loop. `_api/reading.py` runs its steps,
each of which takes one item from the mailbox.

The rule: a step clears `waiting` before it takes an item. Otherwise `drain` could find the queue
empty and the loop waiting, although the loop has just taken an item.
"""

from collections.abc import Callable
from functools import partial
from math import inf
from weakref import ref

from crdtpubsub._runtime.clients.desk import Holder
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.request import OpenRequest
from crdtpubsub._util.concurrency.callers import Caller


class ReadLoop(Holder):
    """One loop over a client. Only its reader writes `reader`, `waiting` and `request`."""

    __slots__ = (
        "__weakref__",
        "calls_drain",
        "mailbox",
        "request",
        "suspends",
        "waiting",
        "yield_at",
    )

    def __init__(self, mailbox: Inbox) -> None:
        Holder.__init__(self, None)
        self.mailbox = mailbox
        self.waiting = False  # the loop has no current item
        self.request: OpenRequest | None = None  # set if the current item is a request
        self.calls_drain = False  # the reader itself waits in `drain`, which must not wait for it
        # The reader is a task that has waited before. So a step need not check again whether it may
        # wait.
        self.suspends = False
        # A task that always finds an item would never suspend. At this time it lets other tasks
        # run.
        self.yield_at = -inf

    def is_running(self) -> bool:
        return self.reader is not None and self.reader.is_running()

    def is_busy(self) -> bool:
        """Return whether `drain` must wait for this loop. Requires the node's lock.

        That is so while the loop has a current item, or queued ones. But `drain` never waits for a
        client that was created with `outlives_drain=True`.
        """
        if self.calls_drain or self.mailbox.outlives_drain:
            return False
        return self.is_running() and (not self.waiting or len(self.mailbox) > 0)


class ReadLoops:
    """The loops of one node. Takes no lock: each change is one operation on a dict."""

    def __init__(self) -> None:
        self._loops: dict[ReadLoop, object] = {}  # a value keeps the weak reference of `track`
        # `drain` asks for these at each acknowledgement, which must not cost a scan of all loops.
        self._found_busy: list[ref[ReadLoop]] = []
        self._calling_drain: list[ref[ReadLoop]] = []

    def __contains__(self, loop: object) -> bool:
        return loop in self._loops

    def snapshot(self) -> list[ReadLoop]:
        return [*self._loops]

    def is_still_busy(self) -> bool:
        """Return whether a loop that `find_busy` has returned is busy. Requires the node's lock."""
        while self._found_busy:
            loop = self._found_busy[-1]()
            if loop is not None and loop in self._loops and loop.is_busy():
                return True
            self._found_busy.pop()
        return False

    def find_busy(self) -> list[ReadLoop]:
        """Scan all loops. Requires the node's lock."""
        busy = [*filter(ReadLoop.is_busy, self.snapshot())]
        self._found_busy = [ref(loop) for loop in busy]
        return busy

    def on_drain_called(self, caller: Caller) -> None:
        """Mark the loops that cannot continue while `caller` waits in `drain`."""
        for loop in self.snapshot():
            if loop.reader is not None and caller.blocks(loop.reader):
                self._calling_drain.append(ref(loop))
                loop.calls_drain = True

    def calling_drain(self) -> list[ReadLoop]:
        loops = [reference() for reference in self._calling_drain]
        return [loop for loop in loops if loop is not None and loop in self._loops]

    def add(self, loop: ReadLoop) -> None:
        self._loops[loop] = None

    def discard(self, loop: ReadLoop) -> None:
        self._loops.pop(loop, None)

    def track[T](self, mailbox: Inbox, step: Callable[[ReadLoop], T]) -> Callable[[], T]:
        """Return the step function for a new iterator. Its loop ends when that function is freed.

        Python does not notify an iterator of a `break` or an exception; it only drops the iterator.
        """
        loop = ReadLoop(mailbox)
        bound = partial(step, loop)
        # When `bound` is freed, Python calls `forget_loop` with the weak reference. That is
        # `self._loops.pop(loop, reference)`, where the reference only serves as the default value.
        forget_loop = partial(self._loops.pop, loop)
        self._loops[loop] = ref(bound, forget_loop)
        return bound
