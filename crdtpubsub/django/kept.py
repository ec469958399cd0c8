"""Messages to channels that nobody reads yet.

The sending process keeps them until a reader appears or they expire. A caller then *forwards* them:
inside `forwarding`, it calls `take` for each, and `put_back` for one that the reader refuses.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from crdtpubsub._util.concurrency.native import RLock
from crdtpubsub._util.system import monotonic


class Kept(NamedTuple):
    """A serialized message and the time at which it expires."""

    until: float
    data: bytes


class _Queue:
    """The messages of one channel, and their size."""

    def __init__(self) -> None:
        self.messages: deque[Kept] = deque()
        self.size_bytes = 0

    def append(self, message: Kept) -> None:
        self.messages.append(message)
        self.size_bytes += len(message.data)

    def prepend(self, message: Kept) -> None:
        self.messages.appendleft(message)
        self.size_bytes += len(message.data)

    def pop_oldest(self) -> Kept:
        message = self.messages.popleft()
        self.size_bytes -= len(message.data)
        return message


class KeptMessages:
    """A queue for each channel name, of up to `bytes_max`. Can be used in any thread."""

    def __init__(self, bytes_max: float) -> None:
        self._bytes_max = bytes_max
        self._queues: dict[str, _Queue] = {}
        self._forwarding: set[str] = set()  # the channels whose messages are being sent
        self._expired: set[str] = set()  # the channels in which messages have expired
        self._lock = RLock()

    def __bool__(self) -> bool:
        return bool(self._queues)

    def __contains__(self, channel: str) -> bool:
        """Return whether a new message to that channel must be kept, so as not to overtake any."""
        return channel in self._queues or channel in self._forwarding

    def channels(self) -> list[str]:
        """Return the names of the channels for which something is kept."""
        return [*self._queues]

    def add(self, channel: str, message: Kept, capacity: int) -> bool:
        """Keep a message; False if the queue is full."""
        with self._lock:
            self._expire(channel)
            queue = self._queues.setdefault(channel, _Queue())
            exceeds_bytes = queue.size_bytes + len(message.data) > self._bytes_max
            if len(queue.messages) >= capacity or exceeds_bytes:
                return False
            queue.append(message)
            return True

    @contextmanager
    def forwarding(self, channel: str) -> Iterator[bool]:
        """Let one caller at a time take messages, to keep their order; yield False to others."""
        with self._lock:
            first = channel not in self._forwarding
            self._forwarding.add(channel)
        try:
            yield first
        finally:
            if first:
                self._forwarding.discard(channel)

    def take(self, channel: str) -> Kept | None:
        """Remove and return the oldest message, if any is left."""
        with self._lock:
            self._expire(channel)
            queue = self._queues.get(channel)
            if queue is None:
                return None
            message = queue.pop_oldest()
            self._expire(channel)  # also removes an empty queue
            return message

    def put_back(self, channel: str, messages: list[Kept]) -> None:
        """Put messages at the front of the queue, regardless of the capacity."""
        with self._lock:
            queue = self._queues.setdefault(channel, _Queue())
            for message in reversed(messages):
                queue.prepend(message)
            self._expire(channel)

    def expire(self) -> None:
        """Drop expired messages."""
        with self._lock:
            for channel in self.channels():
                self._expire(channel)

    def take_expired(self) -> list[str]:
        """Return the channels of which messages have expired since the last call."""
        with self._lock:
            expired, self._expired = self._expired, set()
        return sorted(expired)

    def clear(self) -> list[str]:
        """Drop all messages, and return their channels."""
        with self._lock:
            dropped, self._queues = self._queues, {}
        return [*dropped]

    def _expire(self, channel: str) -> None:
        queue = self._queues.get(channel)
        if queue is None:
            return
        now = monotonic()
        while queue.messages and queue.messages[0].until <= now:
            queue.pop_oldest()
            self._expired.add(channel)
        if not queue.messages:
            del self._queues[channel]
