"""The iterators of `Node.watch` and `Node.events`, and what all kinds of watches share.

A change reaches the application in three steps:

    WatchFeed     the node queues a `Changed` in this *feed*: raw rows of one owner's members
    WatchReader   turns the rows into `Member` objects, and merges the changes of an interval
    Watch         waits for the reader, and returns its items

The node queues changes only while the feed is *registered*. A read of an unregistered feed
registers it, and returns all members for a `Snapshot`. That happens at the first read, and again
after an overflow or an interrupt. `bool(feed)` says whether the feed has unread changes.
`feed.ready` is also true while it is unregistered, because a read then returns a snapshot.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Generator, Iterable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import chain
from math import inf
from typing import Any, Final, Self

from crdtpubsub._api.suspending import wait_for_feed
from crdtpubsub._api.types import Member, member_maker
from crdtpubsub._api.validation import check_timeout
from crdtpubsub._crdt.delta import MemberRow
from crdtpubsub._crdt.owner import Listing
from crdtpubsub._runtime.clients.watchers import BaseFeed, Cause, Changed, WatchFeed
from crdtpubsub._runtime.reports.notices import Notice
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.concurrency.conditions import loop_here, pause
from crdtpubsub._util.concurrency.native import RLock
from crdtpubsub._util.pickles import loads_old_pickles
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError, WouldBlockError
from crdtpubsub.names import NodeId

SLICE: Final = 1000
"""How many `Member` objects are built before other tasks may run. That takes a millisecond."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All members in the watched channels: the first item of a `Node.watch`.

    A slow reader that has lost changes gets a new snapshot, which replaces everything before it.

    Attributes:
        members: the members on reachable nodes, sorted by node, channel and id. With `grace_s`,
            also those whose leave is not reported yet.
    """

    members: tuple[Member, ...]


@loads_old_pickles
@dataclass(frozen=True, slots=True)
class Change:
    """The members that changed since the previous item. Each appears in only one list.

    With `key=`, a member whose key has changed counts as two: one that left, and one that joined.

    Attributes:
        joined: members that are new in the list of members.
        left: members that are no longer in the list.
        updated: members with new metadata or a new queue group, or that joined again; in their
            current state. With `key` or `grace_s`, also a new member whose key is listed already.
        cause: one of `op` (clients joined, left, were removed or updated, or their node was
            closed), `node_down` (their node cannot be reached; they have `Member.down` set, and
            reappear when it recovers), `node_up` (their node is reachable again, or was just
            discovered) or `scope_closed` (their node closed the scope).
        superseded: only with `key` or `grace_s`: members that are gone, and were not the last of
            their key. `updated` has a member with that key, or `left` has the last one.
    """

    joined: tuple[Member, ...]
    left: tuple[Member, ...]
    updated: tuple[Member, ...]
    cause: Cause
    superseded: tuple[Member, ...] = ()


class FeedReader[C, S, Item](ABC):
    """Converts a feed into the items of a watch, a slice at a time, without an event loop.

    Several threads can read at once: each item goes to one of them. With `interval_s`, the feed is
    read at most once in that time.
    """

    def __init__(self, runtime: Runtime, feed: BaseFeed[C, S], interval_s: float = 0.0) -> None:
        self.feed = feed
        self.runtime = runtime
        self._interval_s = interval_s
        self._read_at = -inf  # all changes before this time were taken from the feed
        self._next_at = 0.0  # earliest time for the next read of the feed
        self._changes: deque[C] = deque()  # taken from the feed, and not converted yet
        # The generator that builds the current item. It yields after each slice.
        self._work: Generator[None, None, Item | None] | None = None
        self._working = RLock()  # an RLock knows its owner, which reveals a reentrant call

    @property
    def ended(self) -> bool:
        """Whether nothing more will come."""
        # A closed feed is read to its end. An open one ends with the node.
        over = not self.feed if self.feed.closed else self.runtime.status.closing
        return over and not self._changes and self._work is None

    @property
    def ready(self) -> bool:
        """Whether `advance` has something to do."""
        busy = self._work is not None or bool(self._changes) or self.feed.closed
        return busy or self.ended or (self.feed.ready and not self.pause_s)

    @property
    def pause_s(self) -> float:
        """The seconds until the next read of the feed; changes until then are merged."""
        return max(0.0, self._next_at - monotonic()) if self._interval_s else 0.0

    @property
    def wake_at(self) -> float:
        """The time at which `advance` has something to do, unless more changes arrive."""
        return self._next_at if self.feed.ready else inf

    def wakes(self, wake_at: float) -> bool:
        """Return whether a caller that sleeps until `wake_at` must wake up sooner.

        A change that arrives during the interval does not make this object `ready`. But a caller
        that sleeps without a timeout must then wake up, to set one for the end of the interval.
        """
        return self.ready or self.wake_at < wake_at

    def has_converted_all(self, before: float) -> bool:
        """Return whether the changes before that time can give no further item."""
        return self._read_at >= before and self._work is None and not self._changes

    def advance(self) -> Item | None:
        """Do one slice of work, and return an item if the slice completes one."""
        self.runtime.status.check_process()  # first: the lock may stay held after a fork
        # Raise inside another call of the node, as in a signal handler. That call may be halfway
        # through a change, which a snapshot must not show.
        self.runtime.status.check_can_wait()
        if self._working._is_owned():  # type: ignore[attr-defined]  # noqa: SLF001
            raise WouldBlockError(
                "nothing was read: reentrant call; this thread is already reading this watch"
            )
        with self._working:
            try:
                if self._work is None:
                    self._work = self._begin()
                if self._work is None:
                    return None
                next(self._work)
            except StopIteration as done:
                self._work = None
                item: Item | None = done.value
                return item
            except BaseException:
                # An interrupt has destroyed a half-built item. Drop the later changes too, and
                # unregister the feed, so that the next item is a snapshot.
                self._work = None
                self._changes.clear()
                if self.feed.closed:  # it gets no snapshot, so drop its unread changes
                    self.feed.reset()
                self.runtime.lookups.unregister_feed(self.feed)
                raise
        return None

    def close(self) -> None:
        """Close the feed, which keeps its unread changes, and wake the waiting callers."""
        self.runtime.lookups.merge_pipe()
        self.feed.closed = True  # now, so that no other thread registers the feed again
        self.runtime.lookups.unregister_feed(self.feed)
        self.feed.close()  # wakes the callers

    def _begin(self) -> Generator[None, None, Item | None] | None:
        """Return the generator for the next item, or None if there is nothing to do yet."""
        if self._changes:
            return self._convert()
        if self.feed.closed and self.feed:  # nothing is added any more, so this needs no lock
            self._changes.extend(self.feed.take())
            return self._begin()
        if self.ended or self.pause_s:
            return None
        now = monotonic()
        # This moves the unread changes of a registered feed to `_changes`, and returns None.
        snapshot = self.runtime.lookups.read_feed(self.feed, self._changes)
        self._read_at, self._next_at = now, now + self._interval_s
        if snapshot is not None:  # the feed was unregistered
            return self._snapshot(snapshot)
        return self._begin() if self._changes else None

    @abstractmethod
    def _snapshot(self, snapshot: S, /) -> Generator[None, None, Item | None]:
        """Build the item for a snapshot of the feed."""

    @abstractmethod
    def _convert(self) -> Generator[None, None, Item | None]:
        """Build an item from one or more of the leading `_changes`, and remove those."""


class WatchReader(FeedReader[Changed, list[tuple[NodeId, Listing]], Snapshot | Change]):
    """Builds snapshots and changes of members. An interval merges changes with the same cause."""

    feed: WatchFeed

    def __init__(self, runtime: Runtime, feed: WatchFeed, interval_s: float) -> None:
        super().__init__(runtime, feed, interval_s)
        self._make_member = member_maker(runtime.codec)

    def _convert(self) -> Generator[None, None, Change | None]:
        return self._merged() if self._interval_s else self._change(self._changes.popleft())

    def _snapshot(self, listings: list[tuple[NodeId, Listing]]) -> Generator[None, None, Snapshot]:
        members: list[Member] = []
        for owner, listing in listings:
            yield from self._members(owner, listing, members)
        return Snapshot(tuple(members))

    def _change(self, change: Changed) -> Generator[None, None, Change | None]:
        """Convert one entry of the feed; return None if it has no member that this watch shows."""
        owner = change.owner
        left: list[Member] = []
        joined: list[Member] = []
        updated: list[Member] = []
        down = change.cause is Cause.NODE_DOWN
        yield from self._members(owner, change.left, left, down=down)
        yield from self._members(owner, change.joined, joined)
        yield from self._members(owner, change.updated, updated)
        if left and joined:  # left and joined again in one step: it was never absent
            left_keys = set(map(_key, left))
            joined_keys = set(map(_key, joined))
            updated += [member for member in joined if _key(member) in left_keys]
            left = [member for member in left if _key(member) not in joined_keys]
            joined = [member for member in joined if _key(member) not in left_keys]
        if not (joined or left or updated):
            return None
        return Change(tuple(joined), tuple(left), tuple(updated), change.cause)

    def _merged(self) -> Generator[None, None, Change | None]:
        """Merge the leading queued changes that have the same cause."""
        changes = self._changes
        cause = self._changes[0].cause
        change = yield from self._change(changes.popleft())
        if not changes or changes[0].cause is not cause:
            return change
        # For each member: visible before these changes, visible now, latest value.
        state: dict[tuple[NodeId, str, str], tuple[bool, bool, Member]] = {}
        while True:
            if change is not None:
                rows = chain(
                    [(True, False, member) for member in change.left],
                    [(False, True, member) for member in change.joined],
                    [(True, True, member) for member in change.updated],
                )
                for number, (before, now, member) in enumerate(rows, 1):
                    key = member.node, member.channel, member.id
                    visible_at_first = state[key][0] if key in state else before
                    state[key] = visible_at_first, now, member
                    if number % SLICE == 0:
                        yield
            if not changes or changes[0].cause is not cause:
                break
            change = yield from self._change(changes.popleft())
        yield
        return _net_change(state.values(), cause)

    def _members(
        self, owner: NodeId, rows: Iterable[MemberRow], members: list[Member], *, down: bool = False
    ) -> Generator[None]:
        """Append to `members` the rows that are in the watched channels, and are not unlisted."""
        feed = self.feed
        make_member = self._make_member
        rows = feed.narrow(rows)
        for number, (channel, client, seq, extra) in enumerate(rows, 1):
            if feed.wants(channel) and extra.traits.visible:
                members.append(
                    make_member(
                        channel, client, owner, extra.meta, down, extra.group, seq, extra.version
                    )
                )
            if number % SLICE == 0:
                yield


class BaseWatch[Item]:
    """The base of `Watch` and `ChannelWatch`."""

    def __init__(
        self, reader: FeedReader[Any, Any, Item], fetch: Callable[[float | None], Awaitable[None]]
    ) -> None:
        """Use `Node.watch` or `Node.watch_channels` instead."""
        self._reader = reader
        self._fetch = fetch  # waits for what other nodes have, or raises at its timeout

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        """Return this iterator."""
        return self

    async def __anext__(self) -> Item:
        """Return the next item.

        Stop when the node is closed, or when this iterator is closed and its queue is read.

        Raises:
            ClosedError: the node was not started.
            ForkedError: the node runs in the parent of this process.
        """
        if (item := await self._next_item(None)) is None:
            raise StopAsyncIteration
        return item

    async def get(self, *, timeout: float | None = None) -> Item:
        """Return the next item, as iterating does.

        Args:
            timeout: seconds to wait; None waits forever. On a new node, this includes the wait for
                the other nodes that precedes the first item.

        Raises:
            TimeoutError: no item arrived in time. The watch continues.
            ClosedError: the node does not run, or the watch is closed and its queue is read.
            ForkedError: the node runs in the parent of this process.

        A cancelled `get` loses nothing: the next call returns the item.
        """
        check_timeout(timeout)
        if (item := await self._next_item(timeout)) is None:
            raise ClosedError("the watch or its node is closed, and no item is left")
        return item

    async def _next_item(self, timeout_s: float | None) -> Item | None:
        """Return None if nothing more will come."""
        reader = self._reader
        until = inf if timeout_s is None else monotonic() + timeout_s
        if not (reader.feed.registered or reader.ended):  # a snapshot is next
            await self._fetch(timeout_s)
        while (item := reader.advance()) is None:
            if reader.ended:
                return None
            # Changes that give no item may keep the reader ready forever.
            if monotonic() >= until and (not reader.ready or reader.has_converted_all(until)):
                raise TimeoutError(f"the watch had no change within {timeout_s:g} s")
            if reader.ready:
                await pause()  # a long item: let others have their turn
            else:
                await self._wait(min(reader.wake_at, until))
        return item

    async def _wait(self, until: float) -> None:
        reader = self._reader
        pause_s = None if until == inf else max(0.0, until - monotonic())
        pipes = reader.runtime.addresses.pipes
        with nullcontext() if pipes is None else pipes.loop_pollers.waiters_in(loop_here()):
            await wait_for_feed(reader.runtime, reader.feed, partial(reader.wakes, until), pause_s)

    def close(self) -> None:
        """Stop watching. Items that are already in the queue can still be read. Idempotent."""
        self._reader.close()


class Watch(BaseWatch[Snapshot | Change]):
    """An async iterator over members: one `Snapshot`, then every `Change`. Created by `Node.watch`.

    It can be read in any thread and any event loop. Several tasks can read at the same time: each
    item goes to one of them. A cancelled reader loses nothing. `async with` closes it at the end of
    the block; closing is optional.
    """


def _key(member: Member) -> tuple[str, str]:
    return member.channel, member.id


class Events:
    """An async iterator over the notices of a node. Created by `Node.events`.

    It can be read in any thread and any event loop. Several tasks can read at the same time: each
    notice goes to one of them. A cancelled reader loses nothing. `async with` closes it at the end
    of the block; closing is optional.
    """

    def __init__(self, runtime: Runtime) -> None:
        """Use `Node.events` instead."""
        self._runtime = runtime
        self._check_process = runtime.status.check_process
        self._check_process()
        self._feed = runtime.board.feed()  # a new queue that receives the notices of the node

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        """Return this iterator."""
        return self

    async def __anext__(self) -> Notice:
        """Return the next notice. Stop when all are read and the node or iterator is closed.

        Raises:
            ForkedError: the node runs in the parent of this process.
        """
        self._check_process()
        feed = self._feed
        while (notice := feed.take()) is None:
            if feed.closed and not feed:
                raise StopAsyncIteration
            await wait_for_feed(self._runtime, feed, lambda: bool(feed) or feed.closed)
        return notice

    def close(self) -> None:
        """Accept no more notices. Those in the queue can still be read. Idempotent."""
        self._feed.close()


def _net_change(members: Collection[tuple[bool, bool, Member]], cause: Cause) -> Change | None:
    """Each row has whether a member was visible before, whether it is now, and its latest value."""
    joined = [member for before, now, member in members if now and not before]
    left = [member for before, now, member in members if before and not now]
    updated = [member for before, now, member in members if before and now]
    if not (joined or left or updated):
        return None
    return Change(tuple(joined), tuple(left), tuple(updated), cause)
