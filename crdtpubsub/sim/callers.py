"""Runs the waiting calls of a simulated process, such as a removal or a drain.

Such a call is a generator from `_protocol/waits/`, which yields the latest time at which to resume
it. In a real node, the caller's thread or task sleeps between two steps. Here `Callers` resumes the
generator at that time, or sooner if the process calls `wake_all`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub.errors import CrdtPubSubError

TURN_S: Final = 0.0001
"""The shortest time between two turns of a process's event loop."""


@dataclass(slots=True, eq=False)
class Operation:
    """A waiting operation of a process."""

    steps: Steps
    is_done: bool = False
    error: CrdtPubSubError | None = None
    is_queued: bool = False  # its next step was passed to `feed`, and has not run yet
    resume_at: float = inf  # the time that `steps` has yielded last; a timer is set for it


class Callers:
    """Advances each operation by one step when its time has come, and after each `wake_all`."""

    __slots__ = ("_calls", "_clock", "_feed", "_is_wake_scheduled", "_later")

    def __init__(
        self,
        feed: Callable[[Callable[[LocalWriter], None]], object],
        clock: Callable[[], float],
        later: Callable[..., None],
    ) -> None:
        """Create the callers of one process.

        Args:
            feed: runs a function in the process, and performs its effects. A paused process queues
                the function until it runs again.
            clock: returns the time of the process.
            later: `later(seconds, function, *arguments)` schedules a call in simulated time.
        """
        self._feed = feed
        self._clock = clock
        self._later = later
        self._calls: list[Operation] = []
        self._is_wake_scheduled = False

    def start(self, steps: Steps) -> Operation:
        """Start a waiting operation. It is resumed exactly when a real caller would be woken."""
        call = Operation(steps)
        self._calls.append(call)
        self._resume(call)
        return call

    def _resume(self, call: Operation) -> None:
        if not (call.is_done or call.is_queued):
            call.is_queued = True
            self._feed(partial(self._step, call))

    def _step(self, call: Operation, _writer: LocalWriter) -> None:
        call.is_queued = False
        try:
            resume_at = next(call.steps, None)
        except CrdtPubSubError as error:
            resume_at = None
            call.error = error
        if resume_at is None:
            call.is_done = True
            self._calls.remove(call)
            return
        # An operation that was woken early often yields the same time again. It has a timer then.
        timer_is_pending = resume_at == call.resume_at and resume_at > self._clock()
        call.resume_at = resume_at
        if resume_at < inf and not timer_is_pending:
            self._later(
                max(resume_at - self._clock(), 0.0) + TURN_S, self._on_timer, call, resume_at
            )

    def _on_timer(self, call: Operation, resume_at: float) -> None:
        if call.resume_at == resume_at:  # otherwise it was woken early, and has a newer timer
            self._resume(call)

    def wake_all(self) -> None:
        """Resume all operations in the next turn, because something may have changed for them."""
        if self._calls and not self._is_wake_scheduled:
            self._is_wake_scheduled = True
            self._later(TURN_S, self._resume_all)

    def _resume_all(self) -> None:
        self._is_wake_scheduled = False
        for call in [*self._calls]:
            self._resume(call)
