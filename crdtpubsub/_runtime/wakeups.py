"""Who must be woken once the node's lock is released: waiting callers, and the I/O thread.

The rule: no wake-up runs under the lock, since a woken thread would only block on it, and a waker
may be user code. So the holder notes what is due, and then calls `run_deferred`.

A *bell* wakes the callers that wait on it. Each mailbox has its own bell, for example. The node
also has one general bell, for the calls that any change may concern.
"""

from collections import deque
from collections.abc import Callable
from math import inf

from crdtpubsub._util.concurrency.bell import Bell, CountingBell


class Wakeups:
    def __init__(self, wake_io_thread: Callable[[], object]) -> None:
        # Waiting callers.
        self.bell = CountingBell()  # the general bell
        self.bell.report_waiters(self.expect_changes)
        self.ring_due = False  # `run_deferred` must ring `bell`
        self.to_wake: set[Bell] = set()  # the other bells that `run_deferred` must ring
        # The I/O thread, which each "it" below refers to.
        self.soon: deque[tuple[str, Callable[[], object]]] = deque()  # see `call_soon`
        self.sleeping = False  # it is blocked in poll; new work must wake it
        self.sleep_until = 0.0  # when it looks at its timers again
        self.napping = False  # it is blocked in poll for a moment, and need not be woken
        self.mid_frame = False  # it may have processed half a frame, so no thread may send acks
        # Postponed calls have run, or the pipe was merged, which may have caused wake-ups. So it
        # must run one more iteration before it sleeps.
        self.ran_postponed = False
        self._wake_io_thread = wake_io_thread
        self.pipe_review_at = -inf  # when it next decides whether to poll this node's pipe

    def ignore_pipe(self) -> None:
        self.pipe_review_at = inf

    def heed_pipe(self, review_at: float = -inf) -> None:
        self.pipe_review_at = review_at

    def expect_changes(self) -> None:
        """Have the I/O thread poll the pipe, because a caller has begun to wait for changes."""
        if self.pipe_review_at == inf:
            self.heed_pipe()
            self._wake_io_thread()

    def call_soon(self, label: str, function: Callable[[], object], *, wake: bool = False) -> None:
        """Have the I/O thread call `function`. `label` names its failures in counters and logs.

        A caller that holds the lock need not wake the I/O thread, because its `run_deferred` does.
        Other callers pass `wake=True`, except the I/O thread itself.
        """
        self.soon.append((label, function))
        if wake:
            self._wake_io_thread()

    def has_waiters(self) -> bool:
        """Return whether `run_deferred` would wake a caller. A later one checks its condition."""
        return any(map(len, [*self.to_wake])) or bool(self.ring_due and self.bell.wakers)

    def run_deferred(self, *, wake: bool = False) -> None:
        """Run the wake-ups queued under the lock. If `wake` is true, wake the I/O thread too."""
        if wake or (self.soon and self.sleeping):
            self.sleeping = False
            self._wake_io_thread()
        while self.to_wake:
            self._ring()
        if self.ring_due:
            self.ring_due = False
            self.bell.ring()

    def _ring(self) -> None:
        """Ring the bells of `to_wake`. After an interrupt, they all stay in that set."""
        bells = [*self.to_wake]
        failed: list[Exception] = []
        try:
            self.to_wake.difference_update(bells)  # first, so that a concurrent add is not lost
            for bell in bells:
                try:
                    bell.ring()
                except Exception as error:  # noqa: BLE001  (wake the other waiters first)
                    failed.append(error)
        except BaseException:  # an interrupt
            self.to_wake.update(bells)
            raise
        if failed:
            raise failed[0]
