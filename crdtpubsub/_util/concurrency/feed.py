"""The queue behind `Node.events` and `Node.watch`."""

from collections import deque

from crdtpubsub._util.concurrency.bell import Bell


class Feed[T]:
    """A bounded queue for one reader. A subclass adds `put`, with its rule for overflow."""

    __slots__ = ("__weakref__", "_capacity", "_queue", "bell", "closed")

    def __init__(self, capacity: int) -> None:
        self.bell = Bell()  # wakes the waiting reader when it is rung
        self.closed = False
        self._capacity = capacity
        self._queue: deque[T] = deque()

    def __bool__(self) -> bool:
        return bool(self._queue)

    @property
    def full(self) -> bool:
        return len(self._queue) >= self._capacity

    def close(self) -> None:
        """Mark the end of the feed, and wake the reader. Call without the node's lock."""
        self.closed = True
        self.bell.ring()
