"""The base class of client queues: tracks a client's channels, and receives its exits."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import ClassVar, Final

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.runtime.message import Exit, Message, Run

__all__ = ["Inbox"]

TUPLE_CHANNELS_MAX: Final = 8
"""Up to this many channel names are kept in a tuple, because a set takes 160 bytes more."""


@lru_cache(maxsize=1024)
def _only(channel: str) -> tuple[str]:
    """Return one tuple for all clients of just this channel, which spares the garbage collector."""
    return (channel,)


class Inbox:
    """The common interface of `Mailbox` and `ExitBox`."""

    __slots__ = ("channels", "client", "closed", "scope")

    takes_messages: ClassVar[bool] = True

    bell: Bell
    dropped: int
    expired: int
    exits_total: int

    def __init__(self, scope: str, client: str) -> None:
        self.client = client
        self.scope = scope
        self.closed = False
        self.channels: tuple[str, ...] | set[str] = ()
        """The channels that the client has joined; derived from the member set."""

    @property
    def has_bell(self) -> bool:
        """Whether `bell` exists. If not, the inbox has neither waiters nor items."""
        return True

    @abstractmethod
    def __len__(self) -> int: ...

    @property
    def pending_bytes(self) -> int:
        """The size of the unread messages."""
        return 0

    # ---------------------------------------------------------------- the client's channels

    def enter(self, channel: str) -> None:
        """Record that the client has joined `channel`."""
        channels = self.channels
        if not channels:
            self.channels = _only(channel)
        elif channels.__class__ is set:
            channels.add(channel)
        elif channel not in channels:
            more = (*channels, channel)
            self.channels = more if len(more) <= TUPLE_CHANNELS_MAX else set(more)

    def leave(self, channels: Iterable[str]) -> None:
        """Record that the client has left `channels`."""
        if isinstance(self.channels, set):
            self.channels.difference_update(channels)
        else:
            gone = {*channels}
            self.channels = tuple([channel for channel in self.channels if channel not in gone])

    # ---------------------------------------------------------------- for the reader

    @abstractmethod
    def ready(self) -> bool:
        """Return whether a reader can proceed without waiting."""

    def flush(self) -> None:
        """Deliver the pending batch if it has messages for this inbox. Takes the node's lock."""

    def shut(self) -> None:
        """Deliver the pending batch, then refuse further items. Call without the node's lock."""
        self.flush()
        self.closed = True

    def wake(self) -> None:
        """Wake every waiter. Call without the node's lock."""
        if self.has_bell:
            self.bell.ring()

    @abstractmethod
    def take(self) -> Message | Exit | None:
        """Remove and return the next item, or None. An interrupt leaves the item queued."""

    @abstractmethod
    def take_many(self, at_most: int) -> list[Message | Exit]:
        """Remove and return up to `at_most` items. An interrupt leaves them queued."""

    @abstractmethod
    def give_back(self, taken: Sequence[Message | Run | Exit]) -> None:
        """Put `taken` back at the head of the queue, after an interrupted read."""

    # ---------------------------------------------------------------- for the runtime

    def forget(self) -> None:
        """Detach from the node, which has unregistered the closed client."""

    @abstractmethod
    def put_exit(self, notice: Exit) -> None:
        """Queue an exit, even if the queue is full."""
