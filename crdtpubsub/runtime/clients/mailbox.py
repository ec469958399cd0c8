"""The bounded queue of a client.

A section marked "atomic" contains no calls and no loops, except as its last step. CPython runs
signal handlers and switches threads only at calls and backward jumps, so neither can split such a
section. That is why the code uses operators: `items += (x,)` for `append`, `items *= 0` for
`clear`. Only its first step may create a container or an iterator: on CPython 3.11 that can start
the garbage collector, whose finalizers let other threads run. For builds without the GIL, see
`locking.py`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from itertools import compress
from math import inf
from typing import Any, ClassVar, Final, Literal

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.concurrency.native import RLock
from crdtpubsub.errors import WouldBlockError
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.runtime.clients.locking import locked, locked_read
from crdtpubsub.runtime.clients.message import Exit, Message, Run, is_fresh
from crdtpubsub.runtime.clients.request import OpenRequest, RequestMessage, mark_read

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
        """The channels that the client has joined.

        A client that leaves by itself drops the channel here before the set does. So after an
        interrupt, each channel that is here and not in the set is owed an `Exit`.
        """

    @property
    def has_bell(self) -> bool:
        """Whether `bell` exists. If not, the inbox has neither waiters nor items."""
        return True

    @abstractmethod
    def __len__(self) -> int: ...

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

    def exit(
        self, channel: str, reason: Literal["removed", "closed"], *, replaced: bool = False
    ) -> None:
        """Queue an `Exit` and forget the channel. After an interrupt, both or neither are done."""
        before = self.exits_total
        try:
            self.put_exit(Exit(channel, reason, replaced=replaced))
            self.leave((channel,))
        except BaseException:
            if self.exits_total > before:
                self.leave((channel,))
            raise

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


Overflow = Literal["drop_oldest", "drop_newest", "close"]
"""What a full queue does: lose its oldest message, refuse the newest, or close its client."""

MAX_PENDING_BYTES: Final = 16 * 1024 * 1024
"""Default size limit of a mailbox: enough for one payload of the maximum size."""

BYTES_PER_MESSAGE: Final = 128
"""The default `max_pending` is `max_pending_bytes` divided by this: 131,072, enough for a burst.

Besides its payload, a queued message takes 60 bytes if it is remote, and 190 if it is local.
"""

MESSAGES_MIN: Final = 1024
"""Lower bound of the default `max_pending`."""


@lru_cache(maxsize=64)
def messages_max(max_pending_bytes: int) -> int:
    return max(MESSAGES_MIN, max_pending_bytes // BYTES_PER_MESSAGE)


_NO_LOCK: Final = nullcontext()


class QueueTotals:
    """State shared by the mailboxes of a node: totals, and the batch awaiting delivery.

    This base class never has a batch; `FanOut` adds batching.
    """

    __slots__ = (
        "delivered",
        "dropped",
        "expired",
        "expiring",
        "lock",
        "on_drop",
        "queued_bytes",
        "run",
    )

    def __init__(
        self,
        on_drop: Callable[[str, int], object] = lambda _client, _messages: None,
        lock: AbstractContextManager[object] = _NO_LOCK,
    ) -> None:
        """Start with zero totals. `on_drop(client, count)` is called under the node's `lock`."""
        self.on_drop = on_drop
        self.lock = lock
        self.run: Run | None = None  # the batch, if readers with empty queues may take it directly
        self.delivered = 0  # total messages queued or taken directly
        self.dropped = 0  # total messages lost to overflow
        self.expired = 0  # total messages discarded as too old
        self.queued_bytes = 0  # in all queues of this node
        self.expiring = False  # true once any message or queue has an age limit

    def deliver_batch(self) -> None:
        """Move the batch into the mailboxes. Requires the node's lock."""

    def flush(self) -> None:
        """Take the node's lock, and move the batch into the mailboxes."""

    def share_batch(self) -> None:
        """Let readers take the batch directly from `run`. Call without the node's lock."""


READER_TIMEOUT_S: Final = 0.1
"""How long a writer waits for the reader lock.

A read takes microseconds unless it is interrupted, for example by a signal handler.
"""

_NO_FAN_OUT: Final = QueueTotals()
_NO_ITEMS: Final[Any] = ()

_REENTRANT_READ: Final = (
    "nothing was read: reentrant call; this thread is already reading this queue"
)


class Mailbox(Inbox):
    """The queue of one client: filled by the runtime under its lock, emptied by the reader.

    The queue is bounded in messages and bytes, but an empty queue accepts a message of any size. An
    `Exit` keeps its place in the order, does not count towards the limits, and is never dropped.
    Waiters are only woken and then take items themselves, so a cancelled waiter or a closed event
    loop loses nothing.
    """

    __slots__ = (
        "__weakref__",
        "_added",
        "_added_bytes",
        "_busy",
        "_exits",
        "_fan_out",
        "_items",
        "_leading_exits",
        "_reader_lock",
        "_reader_stalled",
        "_removed",
        "_removed_bytes",
        "bell",
        "dropped",
        "exits_total",
        "expired",
        "has_batch",
        "max_age_s",
        "max_pending",
        "max_pending_bytes",
        "overflow",
    )

    def __init__(
        self,
        scope: str = DEFAULT_SCOPE,
        client: str = "",
        fan_out: QueueTotals = _NO_FAN_OUT,
        max_pending: int | None = None,
        max_pending_bytes: int = MAX_PENDING_BYTES,
        overflow: Overflow = "drop_oldest",
    ) -> None:
        """Create an empty mailbox whose reads include the pending batch of `fan_out`.

        A program may have 100,000 mailboxes, mostly empty. So `_allocate` creates the deque and the
        lock on first use, and no argument is keyword-only, which would double the cost.
        """
        super().__init__(scope, client)
        self.max_pending = messages_max(max_pending_bytes) if max_pending is None else max_pending
        self.max_pending_bytes = max_pending_bytes
        self.overflow: Overflow = overflow
        self.dropped = 0
        self.max_age_s = inf
        self.expired = 0  # messages discarded as too old
        self.exits_total = 0  # running total; shows whether an interrupted call queued its exit
        self.has_batch = False  # the pending batch has messages for this mailbox
        self.bell = Bell()
        self._fan_out = fan_out
        self._items: deque[Message | Run | Exit] = _NO_ITEMS
        self._exits = 0
        self._leading_exits = 0  # lower bound of the exits at the head; each read resets it
        self._added = self._added_bytes = 0  # message totals; only writers change these two
        self._removed = self._removed_bytes = 0  # only reads and evictions change these two
        self._reader_stalled = False  # the last attempt to take the reader lock timed out
        self._reader_lock: Any = None  # excludes readers and eviction, but not appends
        self._busy = False  # the holder of the reader lock is changing the queue

    def _allocate(self) -> None:
        """Create the deque and the reader lock, before the first item is queued."""
        items: deque[Message | Run | Exit] = deque()
        taking = RLock()
        if self._reader_lock is None:  # atomic from here to the end
            self._items = items
            self._reader_lock = taking

    def __len__(self) -> int:
        self.flush()
        return -self._removed + self._added + self._exits  # in this order it is never negative

    def forget(self) -> None:
        """Detach from the totals of the node, possibly during a read. Items stay readable."""
        detached = QueueTotals(lock=self._fan_out.lock)
        detached.expiring = self._fan_out.expiring
        # Atomic from here to the end.
        self._fan_out.queued_bytes -= self._added_bytes - self._removed_bytes
        self._fan_out = detached

    @locked
    def ready(self) -> bool:
        return bool(self._items or self.has_batch or self.closed)

    def flush(self) -> None:
        if self.has_batch:
            self._fan_out.flush()

    @property
    def pending_bytes(self) -> int:
        """The size of the unread messages, including the pending batch."""
        self.flush()
        return self.queued_bytes

    @property
    def queued_bytes(self) -> int:
        """The size of the unread messages, excluding the pending batch."""
        return self._added_bytes - self._removed_bytes

    def _fits(self, size_bytes: int) -> bool:
        queued = self._added - self._removed
        return queued <= 0 or (
            queued < self.max_pending
            and self._added_bytes - self._removed_bytes + size_bytes <= self.max_pending_bytes
        )

    def has_room(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` fit without overflow. Expired messages may go for it."""
        if self.closed or self._fits(size_bytes):
            return not self.closed
        return self._fan_out.expiring and self._with_reader_locked(self._expire, size_bytes)

    def put(self, message: Message, overflow: bool = True) -> bool:
        """Queue `message`; return False if it was refused. Deliver the pending batch first.

        A full queue applies its overflow policy, or with `overflow=False` only refuses.
        """
        if self.closed:
            return False
        if self._reader_lock is None:
            self._allocate()
        size_bytes = message.size_bytes
        if self._added != self._removed and not self.has_room(size_bytes):
            if not overflow:
                return False
            if self.overflow != "drop_oldest" or not self._evict(1, size_bytes):
                self.dropped += 1
                self._fan_out.dropped += 1
                self.closed |= self.overflow == "close"
                self._fan_out.on_drop(self.client, 1)
                return False
        self._added += 1
        self._added_bytes += size_bytes
        self._fan_out.queued_bytes += size_bytes
        self._items.append(message)
        return True

    def put_run(self, run: Run) -> bool:
        """Queue `run` as one item, evicting older messages if `overflow` allows.

        Return False if nothing was queued; the caller then uses `put_singly`. `has_batch` is
        cleared atomically with the append, so that an interrupted delivery can resume.
        """
        if self.closed:
            return False
        if self._reader_lock is None:
            self._allocate()
        if (
            self._added - self._removed + run.count <= self.max_pending
            and self._added_bytes - self._removed_bytes + run.size_bytes <= self.max_pending_bytes
        ):
            items = self._items
            items += (run,)  # atomic from here to the return
            self._added += run.count
            self._added_bytes += run.size_bytes
            self._fan_out.queued_bytes += run.size_bytes
            self.has_batch = False
            return True
        if (
            self.overflow != "drop_oldest"
            or run.count > self.max_pending
            or run.size_bytes > self.max_pending_bytes
            or self._fan_out.expiring  # `put` discards expired messages before it evicts others
        ):
            return False
        try:
            return self._evict(run.count, run.size_bytes) and self.put_run(run)
        except BaseException:  # an interrupt: queue the run, then re-raise
            if self._evict(run.count, run.size_bytes):
                self._fan_out.delivered += run.count * self.put_run(run)
            else:
                self.put_singly(run)
            raise

    def put_singly(self, run: Run) -> None:
        """Queue the messages of `run` one by one. If interrupted, finish before re-raising."""
        messages, added, dropped = run.messages(prefetch=False), self._added, self.dropped
        try:
            for message in messages:
                self.put(message)
        except BaseException:
            refused = 0 if self.overflow == "drop_oldest" else self.dropped - dropped
            for message in messages[self._added - added + refused :]:
                self.put(message)
            raise
        finally:
            self.has_batch = False  # only now, or a reader could find no item and go to sleep
            self._fan_out.delivered += self._added - added

    def put_exit(self, notice: Exit) -> None:
        self._fan_out.deliver_batch()
        if self.closed:
            return
        if self._reader_lock is None:
            self._allocate()
        items = self._items
        items += (notice,)  # atomic from here to the end
        self._exits += 1
        self.exits_total += 1

    @locked_read
    def take(self) -> Message | Exit | None:
        while True:
            taken = self._take_one()  # atomic from here to the `try`
            if taken is None or not self._fan_out.expiring:
                return taken
            try:
                if is_fresh(taken, self.max_age_s):
                    return taken
                mark_read([taken], read=False)
                self.expired += 1
                self._fan_out.expired += 1
            except BaseException:
                self.give_back([taken])
                raise

    def _take_one(self) -> Message | Exit | None:
        if self.has_batch:
            self._fan_out.flush()
        items = self._items
        # Atomic from here to `return first`, so taking a plain message needs no lock unless the
        # holder of the lock is changing the queue.
        if not items:
            return None
        if not self._busy and (first := items[0]).__class__ is Message:
            size_bytes = first.size_bytes
            del items[0]
            self._leading_exits = 0
            self._removed += 1
            self._removed_bytes += size_bytes
            self._fan_out.queued_bytes -= size_bytes
            return first
        if self._reader_lock._is_owned():  # noqa: SLF001
            raise WouldBlockError(_REENTRANT_READ)
        taken: Message | Exit | None = None
        try:
            with self._reader_lock:
                self._busy, self._leading_exits = True, 0
                if not items:
                    self._busy = False
                    return None
                if items[0].__class__ is Run:
                    self._expand_run()
                item: Message | Exit = items[0]  # type: ignore[assignment]  # no `Run` any more
                if isinstance(item, Exit):
                    del items[0]  # atomic from here to the end of the `with` block
                    self._exits -= 1
                else:
                    if isinstance(item, RequestMessage):
                        item.request.read = True
                    size_bytes = item.size_bytes
                    del items[0]  # atomic from here to the end of the `with` block
                    self._removed += 1
                    self._removed_bytes += size_bytes
                    self._fan_out.queued_bytes -= size_bytes
                self._busy = False
                taken = item
        except BaseException:
            if taken is not None:
                self.give_back([taken])
            raise
        return taken

    @locked_read
    def take_many(self, at_most: int) -> list[Message | Exit]:
        return self._take_fresh(at_most) if self._fan_out.expiring else self._take_some(at_most)

    def _take_fresh(self, at_most: int) -> list[Message | Exit]:
        while True:
            if not (taken := self._take_some(at_most)):
                return taken
            try:
                # No `if` in the comprehension: CPython can skip handlers there (cpython#130279).
                fresh = [*compress(taken, [is_fresh(item, self.max_age_s) for item in taken])]
                if lost := len(taken) - len(fresh):
                    mark_read(set(taken).difference(fresh), read=False)
                self.expired += lost
                self._fan_out.expired += lost
            except BaseException:
                self.give_back(taken)
                raise
            if fresh:
                return fresh

    def _take_some(self, at_most: int) -> list[Message | Exit]:
        if self.has_batch:
            if (direct := self._take_batch(at_most)) is not None:
                return direct
            self._fan_out.flush()
        items = self._items  # only now: delivering the batch may have allocated the deque
        taken: list[Message | Run | Exit] = []
        if not items:
            return []
        if self._reader_lock._is_owned():  # noqa: SLF001
            raise WouldBlockError(_REENTRANT_READ)
        try:
            with self._reader_lock:
                self._busy, self._leading_exits = True, 0
                # Count after copying: the copy can start the garbage collector, and a writer can
                # run meanwhile. Atomic from the copy to the end of the `if` block.
                everything = [*items] if len(items) <= at_most else None
                if everything and self._added - self._removed + self._exits <= at_most:
                    taken = everything
                    items *= 0
                    self._fan_out.queued_bytes -= self._added_bytes - self._removed_bytes
                    self._removed = self._added
                    self._removed_bytes = self._added_bytes
                    self._exits = 0
                else:
                    # CPython 3.13 skips the handlers around a `while` with a condition if it is
                    # interrupted there (python/cpython#130279): the lock would stay locked.
                    wanted = at_most
                    while True:
                        if not items or wanted <= 0:
                            break
                        first = items[0]
                        if isinstance(first, Run) and first.count > wanted:
                            self._replace_first(first.split(wanted, at_most))
                        wanted -= self._move_oldest(taken)
                self._busy = False
            return _flatten(taken)
        except BaseException:
            self.give_back(taken)
            raise

    def _take_batch(self, at_most: int) -> list[Message | Exit] | None:
        """Take the pending batch directly, or return None if the reader must use the queue.

        The queue must be empty, and the whole batch must fit both the queue and `at_most`.
        """
        fan_out = self._fan_out
        if fan_out.run is None:
            fan_out.share_batch()
        if (run := fan_out.run) is None:
            return None
        taken: list[Message | Exit] = [*run.built]
        # Atomic from here to the end.
        if (
            fan_out.run is not run
            or not self.has_batch
            or self._items
            or self.closed
            or run.count > at_most
            or run.count > self.max_pending
            or run.size_bytes > self.max_pending_bytes
        ):
            return None
        self.has_batch = False
        fan_out.delivered += run.count
        return taken

    def _move_oldest(self, taken: list[Message | Run | Exit]) -> int:
        """Move the oldest entry to `taken`; return its item count. Requires the reader lock."""
        items = self._items
        item: Any = items[0]
        exits = item.__class__ is Exit
        count = item.count if item.__class__ is Run else 1 - exits
        size_bytes = 0 if exits else item.size_bytes
        taken += (item,)  # atomic from here to the end
        del items[0]
        self._removed += count
        self._removed_bytes += size_bytes
        self._fan_out.queued_bytes -= size_bytes
        self._exits -= exits
        return count + exits

    @locked
    def give_back(self, taken: Sequence[Message | Run | Exit]) -> None:
        if self._reader_lock is None:  # the items bypassed the queue: see `_take_batch`
            self._allocate()
        with self._reader_lock:
            busy, self._busy, self._leading_exits = self._busy, True, 0
            for item in reversed(taken):
                if isinstance(item, Exit):
                    self._exits += 1
                else:
                    self._removed -= item.count if isinstance(item, Run) else 1
                    self._removed_bytes -= item.size_bytes
                    self._fan_out.queued_bytes += item.size_bytes
                self._items.appendleft(item)
            self._busy = busy

    def _expand_run(self, *, prefetch: bool = True) -> None:
        run = self._items[0]
        assert isinstance(run, Run)
        self._replace_first(run.messages(prefetch=prefetch))

    def _replace_first(self, parts: Sequence[Message | Run]) -> None:
        items = self._items
        put_back, newest_first = items.extendleft, reversed(parts)
        del items[0]
        put_back(newest_first)  # atomic with the previous line

    def remove_requests(self, is_due: Callable[[RequestMessage], bool]) -> list[OpenRequest]:
        """Remove and return the queued requests that are due. Requires the node's lock."""
        due: set[RequestMessage] = set()

        def remove(_size_bytes: int) -> bool:
            items = self._items
            due.update([x for x in items if isinstance(x, RequestMessage) and is_due(x)])
            mark_read(due, read=False)  # an interrupted reader may have given one back
            kept = iter([item for item in items if item not in due])
            count, size_bytes = len(due), sum([message.size_bytes for message in due])
            items *= 0  # atomic from here to the end
            items += kept
            self._removed += count
            self._removed_bytes += size_bytes
            self._fan_out.queued_bytes -= size_bytes
            return True

        if self._items:
            self._with_reader_locked(remove, 0)
        return [message.request for message in due]

    def _evict(self, count: int, size_bytes: int) -> bool:
        """Make room for `count` messages; return False if the reader is stalled."""

        def make_room(size_bytes: int) -> bool:
            self._make_room(count, size_bytes)
            return True

        return self._with_reader_locked(make_room, size_bytes)

    def _with_reader_locked(self, action: Callable[[int], bool], size_bytes: int) -> bool:
        """Return `action(size_bytes)` under the reader lock, or False if the reader is stalled.

        A signal handler may interrupt a read and wait for the node's lock, which the caller holds.
        Waiting for that reader without a timeout would deadlock.
        """
        if self._reader_lock._is_owned():  # noqa: SLF001
            return False
        try:
            if not self._reader_lock.acquire(
                timeout=0.0 if self._reader_stalled else READER_TIMEOUT_S
            ):
                self._reader_stalled = True
                return False
            self._reader_stalled = False
            self._busy = True
            done = action(size_bytes)
            self._busy = False
            return done
        finally:
            try:  # noqa: SIM105 - a context manager would be more code to be interrupted in
                self._reader_lock.release()
            except RuntimeError:  # the lock was not acquired
                pass

    def _expire(self, size_bytes: int) -> bool:
        """Discard expired messages at the head until `size_bytes` fit; return whether they do.

        Stop at the first exit. Requires the reader lock.
        """
        items = self._items
        while not self._fits(size_bytes):
            first: Any = items[0]
            if first.__class__ is Exit:
                return False
            if first.__class__ is Run:
                self._expand_run(prefetch=False)
                first = items[0]
            if is_fresh(first, self.max_age_s):
                return False
            lost_bytes = first.size_bytes
            del items[0]  # atomic from here to the end of the loop body
            self._removed += 1
            self._removed_bytes += lost_bytes
            self._fan_out.queued_bytes -= lost_bytes
            self.expired += 1
            self._fan_out.expired += 1
        return True

    def _make_room(self, count: int, size_bytes: int) -> None:
        """Drop the oldest messages until `count` more, of `size_bytes` in total, fit.

        Exits stay queued. Requires the reader lock.
        """
        items = self._items
        while (queued := self._added - self._removed) > 0:
            excess = queued + count - self.max_pending
            excess_bytes = (
                self._added_bytes - self._removed_bytes + size_bytes - self.max_pending_bytes
            )
            if excess <= 0 and excess_bytes <= 0:
                return
            index = self._leading_exits  # avoid rescanning: there may be one exit for each channel
            while items[index].__class__ is Exit:
                index += 1
            item: Any = items[index]
            rest, lost = None, 1
            if item.__class__ is Run:
                if count == 1 and not index:  # more single evictions are likely to follow
                    self._expand_run(prefetch=False)
                    continue
                rest, lost = item.without_oldest(excess, excess_bytes), item.count
            lost_bytes = item.size_bytes
            # Atomic from here to the call of `on_drop`.
            if rest is None:
                del items[index]
            else:
                items[index] = rest
                lost -= rest.count
                lost_bytes -= rest.size_bytes
            self._removed += lost
            self._removed_bytes += lost_bytes
            self._fan_out.queued_bytes -= lost_bytes
            self.dropped += lost
            self._fan_out.dropped += lost
            self._leading_exits = index
            self._fan_out.on_drop(self.client, lost)


def _flatten(items: list[Message | Run | Exit]) -> list[Message | Exit]:
    flat: list[Message | Exit] = []
    for item in items:
        if isinstance(item, Run):
            flat += item.messages()
        else:
            if item.__class__ is RequestMessage:
                item.request.read = True
            flat.append(item)
    return flat


class ExitBox(Inbox):
    """The inbox of a client that is listed as a member but receives no messages.

    Thousands of browser tabs may have one each, and most never receive an exit. So the underlying
    `Mailbox` is created for the first exit or the first waiter.
    """

    __slots__ = ("_fan_out", "_queue")

    takes_messages = False
    dropped = expired = 0

    def __init__(self, scope: str, client: str, fan_out: QueueTotals) -> None:
        super().__init__(scope, client)
        self._fan_out = fan_out
        self._queue: Mailbox | None = None

    def __len__(self) -> int:
        return 0 if self._queue is None else len(self._queue)

    @property
    def has_bell(self) -> bool:
        return self._queue is not None

    def _ensure_queue(self) -> Mailbox:
        return self._create_queue() if self._queue is None else self._queue

    @locked
    def _create_queue(self) -> Mailbox:
        queue = Mailbox(fan_out=self._fan_out, max_pending=1, overflow="drop_newest")
        if self._queue is None:  # atomic from here to the end: a reader may race with the runtime
            self._queue = queue
        return self._queue

    @property
    def bell(self) -> Bell:  # type: ignore[override]  # never assigned
        return self._ensure_queue().bell

    @property
    def exits_total(self) -> int:  # type: ignore[override]  # never assigned
        return 0 if self._queue is None else self._queue.exits_total

    def ready(self) -> bool:
        return self.closed or len(self) > 0

    def take(self) -> Message | Exit | None:
        return None if self._queue is None else self._queue.take()

    def take_many(self, at_most: int) -> list[Message | Exit]:
        return [] if self._queue is None else self._queue.take_many(at_most)

    def give_back(self, taken: Sequence[Message | Run | Exit]) -> None:
        self._ensure_queue().give_back(taken)

    def put_exit(self, notice: Exit) -> None:
        if not self.closed:
            self._ensure_queue().put_exit(notice)
