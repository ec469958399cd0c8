"""A notification that wakes waiters in any thread or event loop.

The rule: a ring is not stored, so a waiter subscribes first and then checks its condition.

    wrong   check, (another thread changes the state and rings), subscribe, wait for ever
    right   subscribe, check, wait: an earlier change shows in the check, a later one rings
"""

from collections.abc import Callable
from contextlib import suppress

from crdtpubsub._util.concurrency.lines import Lines


class Bell:
    """A set of callbacks that each run once, at the next `ring`. Thread-safe without a lock.

    `ring` removes the callbacks from `wakers` one by one, and never swaps that dict for an empty
    one. After a swap, another thread could still subscribe in the old dict, and wait forever.
    """

    __slots__ = ("wakers",)

    lines: Lines | None = None  # only a `QueueBell` ever has them

    def __init__(self) -> None:
        # Each value is True, so that `pop` tells whether this thread has removed the waker.
        self.wakers: dict[Callable[[], None], bool] = {}

    def __len__(self) -> int:
        return len(self.wakers)

    def subscribe(self, waker: Callable[[], None]) -> None:
        """Call `waker` at the next ring. Subscribe first, then check the awaited condition."""
        if self.wakers:
            self.expect_several()
        self.wakers[waker] = True
        if self.lines is not None:  # checked last, so that new lines cannot miss this waker
            self.lines.join(waker)

    def expect_several(self) -> None:
        """Note that a waiter is about to subscribe beside another."""

    def unsubscribe(self, waker: Callable[[], None]) -> None:
        self.wakers.pop(waker, None)

    def ring(self) -> None:
        """Call every subscribed waker. If one fails, call the rest and then raise its error."""
        if not self.wakers:
            return
        if self.lines is not None and self.lines.is_complete:
            with suppress(Exception):  # the loop below calls a failed waker again
                self.lines.wake_each_first()
                return
        failed: Exception | None = None
        for waker in [*self.wakers]:  # atomic copy: other threads may subscribe
            try:
                if self.wakers.pop(waker, False):
                    waker()
            except BaseException as error:  # keep the waker for the next ring
                self.wakers[waker] = True
                if not isinstance(error, Exception):  # an interrupt
                    raise
                failed = error
        if failed is not None:
            raise failed


class QueueBell(Bell):
    """The bell of a queue. Once two readers have waited at a time, it wakes them by `Lines`.

    All its waiters must wait for the same condition, in `wait_for_ring` or `next_ring`.
    """

    __slots__ = ("lines",)

    def __init__(self) -> None:
        self.wakers = {}  # as `Bell.__init__`, which would cost each new client a call
        self.lines = None

    def expect_several(self) -> None:
        lines = self.lines or Lines(self.wakers)
        self.lines = self.lines or lines  # another thread may have been faster


class _ObservedWakers(dict[Callable[[], None], bool]):
    """Reports each new waker, also of the waiters that skip `Bell.subscribe` for speed."""

    def __init__(self, on_waiter: Callable[[], None]) -> None:
        self._on_waiter = on_waiter

    def __setitem__(self, waker: Callable[[], None], value: bool) -> None:
        super().__setitem__(waker, value)
        self._on_waiter()


class CountingBell(Bell):
    """A bell whose waiters can tell that it has rung since they checked their condition."""

    __slots__ = ("rings",)

    def __init__(self) -> None:
        super().__init__()
        self.rings = 0

    def report_waiters(self, on_waiter: Callable[[], None]) -> None:
        """Call `on_waiter` after each subscription. Call this before the first one."""
        self.wakers = _ObservedWakers(on_waiter)

    def count_ring(self) -> None:
        """Show a change to the waiters that have yet to subscribe, and wake nobody."""
        self.rings += 1

    def has_rung_since(self, rings: int) -> bool:
        return self.rings != rings

    def ring(self) -> None:
        self.rings += 1
        super().ring()
