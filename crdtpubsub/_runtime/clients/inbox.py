"""What every client has, with or without a message queue: its channels and its exits."""

from abc import abstractmethod
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import ClassVar, Final, Literal

from crdtpubsub._crdt.delta import USUAL, Traits
from crdtpubsub._runtime.clients.desk import Desk, Holder
from crdtpubsub._runtime.clients.message import Exit, Message, Run
from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.callers import Caller

TUPLE_CHANNELS_MAX: Final = 8
"""Up to this many channel names are kept in a tuple, because a set takes 160 bytes more."""


@lru_cache(maxsize=1024)
def _only(channel: str) -> tuple[str]:
    """Return `(channel,)` as a shared tuple, so that the garbage collector has fewer to scan."""
    return (channel,)


class Inbox:
    """The common interface of `Mailbox`, and of `ExitBox` for a client that takes no messages."""

    __slots__ = ("channels", "client", "closed", "outlives_drain", "replaces", "scope")

    traits: ClassVar[Traits] = USUAL  # of its visible memberships
    has_prefetch: ClassVar[bool] = False  # as in `traits`; each read checks it

    desk: Desk | None = None
    has_read = True  # as in `PacedQueue`. If it is false, a single read calls `note_reader`
    bell: Bell  # wakes the readers that wait for an item
    dropped: int  # messages lost to overflow
    expired: int  # messages discarded as too old
    gets_requests: bool  # true from its first request on
    exits_total: int  # exits queued so far; shows whether an interrupted call has queued its exit

    def __init__(self, scope: str, client: str, outlives_drain: bool, replaces: bool) -> None:
        self.client = client
        self.scope = scope
        self.closed = False
        self.outlives_drain = outlives_drain  # `drain` neither removes it nor waits for it
        self.replaces = replaces  # its joins end the memberships of other clients with its id
        self.channels: tuple[str, ...] | set[str] = ()
        """The channels that the client has joined.

        A client gets an `Exit` only if someone else ends its membership. If it leaves by itself,
        the channel is removed here first, and then from the member set. So if an interrupt leaves a
        channel here that the member set lacks, the client is owed an `Exit` for it.
        """

    @property
    def has_bell(self) -> bool:
        """Whether `bell` exists. If not, the inbox has neither waiters nor items."""
        return True

    @abstractmethod
    def __len__(self) -> int: ...

    @property
    def pending(self) -> int:
        """The number of items that a reader can get: unlike `len`, without expired messages."""
        return len(self)

    @property
    def pending_bytes(self) -> int:
        return 0

    # ---------------------------------------------------------------- the client's channels

    def enter(self, channel: str) -> None:
        channels = self.channels
        if not channels:
            self.channels = _only(channel)
        elif channels.__class__ is set:
            channels.add(channel)
        elif channel not in channels:
            more = (*channels, channel)
            self.channels = more if len(more) <= TUPLE_CHANNELS_MAX else set(more)

    def leave(self, channels: Iterable[str]) -> None:
        if isinstance(self.channels, set):
            self.channels.difference_update(channels)
        else:
            gone = {*channels}
            self.channels = tuple([channel for channel in self.channels if channel not in gone])

    def leave_all(self) -> None:
        self.channels = ()

    def exit(
        self, channel: str, reason: Literal["removed", "closed"], *, replaced: bool = False
    ) -> None:
        """Queue an `Exit` and forget the channel. After an interrupt, both or neither are done."""
        exits_before = self.exits_total
        try:
            self.put_exit(Exit(channel, reason, replaced=replaced))
            self.leave((channel,))
        except BaseException:
            if self.exits_total > exits_before:
                self.leave((channel,))
            raise

    # ---------------------------------------------------------------- for the reader

    @abstractmethod
    def ready(self) -> bool:
        """Return whether a reader can proceed without waiting."""

    def note_reader(self, reader: Caller) -> None:
        """Note who reads, because that task or thread must never wait for this queue."""

    def begin_wait(self, reader: object) -> None:
        """With a prefetch, count a reader as waiting. Call without the node's lock."""

    def end_wait(self, reader: object) -> None:
        """Undo `begin_wait`, if it was called. Takes no lock."""

    def on_polled(self) -> None:
        """With a prefetch, note a read that has found nothing, and does not wait."""

    def flush(self) -> None:
        """Deliver the pending batch if it has messages for this inbox. Takes the node's lock."""

    def refresh(self) -> None:
        """Like `flush`, and discard the expired messages."""

    def shut(self) -> None:
        """Deliver the pending batch, then refuse further items. Call without the node's lock."""
        self.flush()
        self.closed = True

    def wake(self) -> None:
        """Wake every waiter. Call without the node's lock."""
        if self.has_bell:
            self.bell.ring()

    @abstractmethod
    def take(self, loop: Holder | None = None) -> Message | Exit | None:
        """Remove and return the next item, or None. An interrupt leaves the item queued.

        `loop` holds a job that this returns; None stands for a single read.
        """

    @abstractmethod
    def take_many(self, at_most: int, loop: Holder | None = None) -> list[Message | Exit]:
        """Remove and return up to `at_most` items. An interrupt leaves them queued."""

    @abstractmethod
    def give_back(self, taken: Sequence[Message | Run | Exit]) -> None:
        """Put `taken` back at the head of the queue, after an interrupted read."""

    # ---------------------------------------------------------------- for the runtime

    def refuse_items(self) -> None:
        """Close at once. Unlike `shut`, this takes no lock, and so delivers no pending batch."""
        self.closed = True

    def forget(self) -> None:
        """Detach from the node, which has unregistered the closed client."""

    @abstractmethod
    def put_exit(self, notice: Exit) -> None:
        """Queue an exit, even if the queue is full."""
