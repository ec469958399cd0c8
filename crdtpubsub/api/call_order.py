"""Keeps the calls of one event loop in order while they wait for the members of a channel."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import TypeVar

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.concurrency.waits import loop_here, wait_until
from crdtpubsub.errors import WouldBlockError
from crdtpubsub.runtime.status import Status

T = TypeVar("T")


class CallOrder:
    """Lines of waiting calls. With a timer for each, they would resume in any order."""

    def __init__(self, status: Status) -> None:
        self._status = status
        self.lines: dict[tuple[object, Hashable], deque[Bell]] = {}
        """The waiting calls, by event loop and destination. Only that loop changes a line."""

    def has_line(self, destination: Hashable) -> bool:
        """Return whether calls of this event loop wait for that destination."""
        try:
            return (loop_here(), destination) in self.lines
        except WouldBlockError:  # a thread without an event loop
            return False

    async def in_turn(
        self, destination: Hashable, wait: Callable[[], Awaitable[T]], timeout_s: float
    ) -> T:
        """Run `wait` after the earlier calls. The caller must send before it suspends again.

        A call whose turn has not come after `timeout_s` goes ahead, so that its own timeout holds.
        """
        turn = Bell()
        place = loop_here() or turn, destination  # the calls of threads have no order
        line = self.lines.setdefault(place, deque())
        try:
            line.append(turn)
            if line[0] is not turn:
                self._status.check_can_wait()
                with suppress(TimeoutError):
                    await wait_until(turn, lambda: line[0] is turn, timeout_s=timeout_s)
            return await wait()
        finally:
            with suppress(ValueError):  # interrupted before `append`
                line.remove(turn)
            if line:
                line[0].ring()
            else:
                del self.lines[place]
