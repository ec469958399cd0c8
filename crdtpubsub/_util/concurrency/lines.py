"""Wakes few of the readers that wait for one queue, however many they are.

The rule: a ring wakes the first waiter of each *line*, and a waiter that stops waiting while the
queue has items wakes the next of its line. So no item depends on a reader that was cancelled, timed
out, was interrupted, or is busy with an earlier item. A closed queue counts as having items.

Waiters share a line only if none of them can be held up while another could run:

    the tasks of one event loop    the loop may be stopped, blocked or closed
    the greenlets of one thread    likewise
    a wait of the main thread      alone, because a signal handler may run in it for long
    all other threads

A waker names its line in the attribute `line`. Without one, it is alone in its line.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from operator import call
from typing import Any

Waker = Callable[[], None]
_Line = OrderedDict[Waker, None]


class Lines:
    """An index of a bell's `wakers`, by line. Thread-safe without a lock, as the bell is.

    A line may still list a waker that has left `wakers`, which is then skipped.
    """

    __slots__ = ("_lines", "_wakers", "is_complete")

    def __init__(self, wakers: dict[Waker, bool]) -> None:
        self._wakers = wakers
        self._lines: dict[Hashable, _Line] = {}
        self.is_complete = False
        """Every waker is in a line. Until then, and after an interrupt, a ring wakes them all."""

    def join(self, waker: Waker) -> None:
        """Put a waker that has just subscribed at the end of its line."""
        self._append(getattr(waker, "line", waker), waker)
        if not self.is_complete:
            for earlier in self._wakers.copy().keys() - {waker}:
                self._append(earlier, earlier)
            self.is_complete = True

    def _append(self, name: Hashable, waker: Waker) -> None:
        while True:
            line = self._lines.setdefault(name, OrderedDict())
            line[waker] = None
            if self._lines.get(name) is line:  # or else another thread has just removed it
                return

    def leave(self, waker: Waker) -> int:
        """Unsubscribe `waker`; return how many others wait in its line."""
        self._wakers.pop(waker, None)
        name = getattr(waker, "line", waker)
        line = self._lines.get(name)
        if line is None:
            return 0
        line.pop(waker, None)
        if not line:
            self.wake_first(name)  # removes the line
        return len(line)

    def wake_each_first(self) -> None:
        for name in [*self._lines]:
            self.wake_first(name)

    def wake_first(self, name: Hashable, wake: Callable[[Any], object] = call) -> None:
        """Unsubscribe the first waker of a line, and pass it to `wake`. Remove an empty line."""
        try:
            if not self._wake_one(self._lines.get(name), wake):
                self._wake_rest(self._lines.pop(name, None))  # those that have joined meanwhile
        except BaseException:  # a waker may have left its line without being woken
            self.is_complete = False
            raise

    def _wake_rest(self, line: _Line | None) -> None:
        while self._wake_one(line, call):
            pass

    def _wake_one(self, line: _Line | None, wake: Callable[[Any], object]) -> bool:
        while line:
            try:
                waker, _ = line.popitem(last=False)
            except KeyError:  # another thread has taken the last one
                break
            try:
                if not self._wakers.pop(waker, False):
                    continue
                wake(waker)
            except BaseException:  # keep the waker for the next ring
                self._wakers[waker] = True
                raise
            return True
        return False
