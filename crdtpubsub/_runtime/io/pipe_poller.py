"""Decides whether a write to this node's pipe wakes the I/O thread.

the node                                       a write
has no caller that waits for changes           wakes nobody
has a watch that waits in an event loop        wakes that loop: see `loop_pollers.py`
has another such caller                        wakes the I/O thread
has either, but a busy site's writes are not   is merged after a short pause
about its channels
"""

import selectors
from collections.abc import Callable
from math import inf
from typing import Final

from crdtpubsub._runtime.core import Core
from crdtpubsub._transport.pipe import Pipe

PAUSE_MAX_S: Final = 0.025
PAUSE_SHARE: Final = 0.25
"""The pause is this share of the time for which a busy site's links would delay a join."""

MEMORY_S: Final = 1.0
"""For this long after a wait, or after news for a caller, the next one is likely."""


class Waiters:
    """Counts the readers of watches for which one thread polls. Each waits in a `with` block.

    An interrupt can leave the count too high, which only causes needless polls.
    """

    def __init__(self, on_waiter: Callable[[], None] = lambda: None) -> None:
        self._on_waiter = on_waiter
        self._waits: list[None] = []  # unlike a number, a list needs no lock

    def __bool__(self) -> bool:
        return bool(self._waits)

    def __enter__(self) -> None:
        self._waits.append(None)
        self._on_waiter()

    def __exit__(self, *_exc_info: object) -> None:
        self._waits.pop()


class PipePoller:
    """All methods require the lock."""

    def __init__(self, core: Core, pipe: Pipe, selector: selectors.BaseSelector) -> None:
        self._core = core
        self._pipe = pipe
        self._selector = selector
        self._replication = core.engine.replication
        self.waiters = Waiters(core.wakeups.expect_changes)
        self._is_polled = False
        self._expects_waiter_until = -inf
        self._expects_news_until = -inf
        self._merged_at = -inf

    def on_merged(self, *, has_news: bool) -> None:
        self._merged_at = self._replication.now
        if self._is_polled:
            self._core.wakeups.heed_pipe()
        if has_news:
            self._expects_news_until = self._merged_at + MEMORY_S

    def before_poll(self, now: float, sleep_s: float) -> float:
        """Add the pipe to the next poll or remove it; return how long that poll may last."""
        core = self._core
        core.wakeups.ignore_pipe()  # first, because a caller may begin to wait without the lock
        if (
            self.waiters
            or core.wakeups.bell.wakers
            or core.member_caches.waiters.any()
            or self._replication.commits.replacing
        ):
            self._expects_waiter_until = now + MEMORY_S
        elif now >= self._expects_waiter_until:
            self.stop()
            return sleep_s
        core.wakeups.heed_pipe()
        if (pause_s := self.remaining_pause_s(now)) > 0:
            self.stop()
            return min(sleep_s, pause_s)
        if not self._is_polled:
            self._selector.register(self._pipe.fd, selectors.EVENT_READ, self._on_readable)
            self._is_polled = True
        core.wakeups.heed_pipe(review_at=self._expects_waiter_until)
        return sleep_s

    def remaining_pause_s(self, now: float) -> float:
        if now < self._expects_news_until or now >= self._merged_at + PAUSE_MAX_S:
            return 0.0
        peers = len(self._replication.cluster.peers)
        interval_s = self._replication.join_acks.pace.interval_s(peers, now)
        return self._merged_at + min(PAUSE_SHARE * interval_s, PAUSE_MAX_S) - now

    def stop(self) -> None:
        if self._is_polled:
            self._selector.unregister(self._pipe.fd)
            self._is_polled = False

    def _on_readable(self, _events: object) -> None:
        self._pipe.set_flag()  # the writer may not have got that far, and may have been killed
