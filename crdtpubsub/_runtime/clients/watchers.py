"""Queues of changes for watchers of channels, and the table of those watchers.

A *feed* is the queue of one watcher. There are two kinds, with different *changes*:

    WatchFeed     the engine's effect `Changed`, with a row for each member of one node that joined,
                  left or was updated
    ChannelFeed   the latest version of a list of channels, which `channel_lists.py` keeps

The rule: a watcher gets a snapshot, and then every later change in order. `Watchers.begin` takes
the snapshot and registers the feed under one hold of the lock. A `WatchFeed` that overflows drops
all its changes, and starts again with a snapshot.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Any, Final, Self
from weakref import ref

from msgspec.structs import replace

from crdtpubsub._crdt.delta import MemberRow
from crdtpubsub._crdt.owner import Listing
from crdtpubsub._crdt.prefixes import PrefixIndex
from crdtpubsub._protocol.engine.effects import Cause as Cause  # noqa: PLC0414  (for `_api/`)
from crdtpubsub._protocol.engine.effects import Changed as Changed  # noqa: PLC0414
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._runtime.clients.channel_lists import ChannelLists, Version
from crdtpubsub._util.concurrency.feed import Feed
from crdtpubsub.names import NodeId

CHANGES_MAX: Final = 1024
"""The maximum number of changes queued for a watcher. On overflow it restarts with a snapshot."""

ROWS_MAX: Final = 65_536
"""The maximum number of member rows in a watcher's queue. An empty queue accepts any change."""

_SCANS_MAX: Final = 8
"""Up to this many watchers each scan all rows of a change. For more, the rows get an index."""


def channels_of(change: Changed) -> set[str]:
    channels = set(change.channels)  # these have joins for which the change has no rows
    for rows in (change.joined, change.left, change.updated):
        if isinstance(rows, Listing):  # a shortcut: this table of rows has its channels ready
            channels.update(rows.channels)
        else:
            channels.update([channel for channel, _, _, _ in rows])
    return channels


class _IndexedRows(tuple[MemberRow, ...]):  # noqa: SLOT001  (a tuple cannot have slots)
    """Rows that many watchers share. As in a `Listing`, each finds its own without a scan."""

    def __init__(self, _rows: Iterable[MemberRow]) -> None:
        self._positions: dict[str, list[int]] = {}  # by channel
        for at, (channel, _, _, _) in enumerate(self):
            self._positions.setdefault(channel, []).append(at)
        self._prefixes = PrefixIndex(self._positions)

    def of(self, channel: str) -> list[MemberRow]:
        return [self[at] for at in self._positions.get(channel, ())]

    def under(self, prefix: str) -> list[MemberRow]:
        channels = self._prefixes.find(prefix)
        positions = [at for channel in channels for at in self._positions[channel]]
        return [self[at] for at in sorted(positions)]


def _indexed(change: Changed) -> Changed:
    joined, left = [
        rows if isinstance(rows, Listing) or not rows else _IndexedRows(rows)
        for rows in (change.joined, change.left)
    ]
    updated = _IndexedRows(change.updated) if change.updated else ()
    return replace(change, joined=joined, left=left, updated=updated)


class BaseFeed[C, S](Feed[C], ABC):
    """The unread changes of one watcher. Requires the lock.

    After a `reset`, the watcher receives nothing until it takes a new snapshot.
    The base class has the `_queue`, and is `full` at `changes_max`.
    """

    __slots__ = ("channel", "prefix", "registered", "scope")

    def __init__(self, scope: str, channel: str | None, prefix: str, changes_max: int) -> None:
        """Create a feed for `channel`, or, if that is None, for all channels with `prefix`."""
        super().__init__(changes_max)
        self.scope = scope
        self.channel = channel
        self.prefix = prefix
        self.registered = False  # the watcher has its snapshot, and `Watchers` has this feed

    @property
    def ready(self) -> bool:
        """Whether there are changes to read, or a snapshot to make."""
        return bool(self._queue) or not self.registered

    @abstractmethod
    def snapshot(self, engine: Engine, lists: ChannelLists, /) -> S:
        """Return the present state, to which the later changes apply."""

    def take(self) -> list[C]:
        taken = list(self._queue)
        self._queue.clear()
        return taken

    def reset(self) -> int:
        """Drop all changes and require a new snapshot; return the number of changes dropped."""
        lost = len(self.take())
        self.registered = False
        return lost


AnyFeed = BaseFeed[Any, Any]


class WatchFeed(BaseFeed[Changed, list[tuple[NodeId, Listing]]]):
    """The changes of members. Its snapshot has the members by owner."""

    __slots__ = ("_rows",)

    def __init__(
        self, scope: str, channel: str | None, prefix: str, changes_max: int = CHANGES_MAX
    ) -> None:
        super().__init__(scope, channel, prefix, changes_max)
        self._rows = 0  # the member rows of all queued changes

    @property
    def watched(self) -> str:
        return f"{self.prefix}*" if self.channel is None else self.channel

    def snapshot(self, engine: Engine, _lists: ChannelLists) -> list[tuple[NodeId, Listing]]:
        members = engine.member_set(self.scope)
        owners = sorted(filter(engine.is_visible, members.owners()))
        return [(owner, members.listing(owner, self.channel, self.prefix)) for owner in owners]

    def wants(self, channel: str) -> bool:
        if self.channel is not None:
            return channel == self.channel
        return channel.startswith(self.prefix)

    def narrow(self, rows: Iterable[MemberRow]) -> Iterable[MemberRow]:
        """Skip the rows of other channels, if `rows` has an index. Needs no lock."""
        if not isinstance(rows, (Listing, _IndexedRows)):
            return rows
        if self.channel is not None:
            return rows.of(self.channel)
        return rows.under(self.prefix) if self.prefix else rows

    def put(self, change: Changed, rows: int) -> int:
        """Queue a change with that many rows; return how many changes an overflow has dropped."""
        if self.closed:
            return 0
        # An empty queue takes a change of any size.
        if self._queue and (self.full or self._rows + rows > ROWS_MAX):
            return self.reset() + 1  # the queued changes, and this one
        self._queue.append(change)
        self._rows += rows
        return 0

    def take(self) -> list[Changed]:
        self._rows = 0
        return super().take()


class ChannelFeed(BaseFeed[Version, Version]):
    """The latest unread version of a list of channels. It replaces any earlier one."""

    __slots__ = ("_has_begun",)

    def __init__(self, scope: str, prefix: str) -> None:
        super().__init__(scope, None, prefix, changes_max=1)
        self._has_begun = False

    def snapshot(self, engine: Engine, lists: ChannelLists) -> Version:
        if not self._has_begun:  # later, a closed scope is one whose channels have all vanished
            engine.member_set(self.scope)  # raises if it is not open
            self._has_begun = True
        return lists.open(self.scope, self.prefix).version()

    def put(self, version: Version) -> bool:
        """Queue `version`; return whether the reader must be woken."""
        if self.closed:
            return False
        if self._queue:
            self._queue[0] = version
            return False
        self._queue.append(version)
        return True


class _FeedRef(ref[AnyFeed]):
    """A weak reference to a feed, which keeps its table key after the feed is collected."""

    __slots__ = ("channel", "is_channel_feed", "prefix", "scope")

    scope: str
    channel: str | None
    prefix: str
    is_channel_feed: bool

    def __new__(cls, feed: AnyFeed, gone: Callable[[Self], object]) -> Self:
        feed_ref = super().__new__(cls, feed, gone)
        feed_ref.scope = feed.scope
        feed_ref.channel = feed.channel
        feed_ref.prefix = feed.prefix
        feed_ref.is_channel_feed = isinstance(feed, ChannelFeed)
        return feed_ref


_Key = str | tuple[str, str]
_Table = dict[_Key, dict[ref[AnyFeed], _FeedRef]]
"""A channel, a prefix, or the scope and prefix of a list of channels -> the feeds that watch it.

The inner dict maps each reference to itself. It makes removal O(1): thousands of feeds may be
removed at once, under the lock. While a feed is alive, all weak references to it are equal, so any
of them finds the entry. After it is collected, only the stored reference does, which its callback
passes to `Watchers._collected`.
"""


class Watchers:
    """Dispatches each change to the feeds that watch its channels. Requires the lock.

    A changed channel costs one lookup by name and one per distinct prefix length, regardless of the
    number of prefixes. A `ChannelFeed` costs nothing unless its list changes. Feeds are weakly
    referenced.
    """

    def __init__(
        self,
        engine: Engine,
        cached_channels: Container[str],
        on_overflow: Callable[[WatchFeed, int], object],
    ) -> None:
        """`on_overflow` gets each feed that lost changes, and their number."""
        self._engine = engine
        self._cached_channels = cached_channels
        self._on_overflow = on_overflow
        self._by_channel: _Table = {}
        self._by_prefix: dict[int, _Table] = {}  # by the length of the prefix
        self._by_list: _Table = {}  # the `ChannelFeed`s; the tables above have the `WatchFeed`s
        self._lists = ChannelLists(engine)
        self._collected: deque[_FeedRef] = deque()  # appended to without the lock
        self._set_watching(False)

    def __len__(self) -> int:
        return len(self._refs())

    def _set_watching(self, watched: bool) -> None:
        """Record whether any feed is registered, here and in the engine.

        Rows cost time, so the engine may omit them from a change unless `channel in self`. With
        `whole`, it also lists the members of a peer that goes down or reappears.
        """
        self.any = watched
        self._engine.replication.watch(self, whole=watched)

    def __contains__(self, channel: object) -> bool:
        """Return whether a change of `channel` needs its rows, for a cache or for a watcher."""
        return channel in self._cached_channels or (self.any and self.may_watch(str(channel)))

    def may_watch(self, channel: str) -> bool:
        """Return whether `channel` may have a watcher, in any scope."""
        if channel in self._by_channel:
            return True
        for length, table in self._by_prefix.items():
            if channel[:length] in table:
                return True
        return bool(self._by_list) and self._lists.may_list(channel)

    def begin[C, S](self, feed: BaseFeed[C, S]) -> S:
        """Register `feed`, and return its snapshot."""
        self._remove_collected()  # first, because it may discard the list of this feed
        snapshot = feed.snapshot(self._engine, self._lists)
        if not feed.registered:
            feed_ref = _FeedRef(feed, self._collected.append)
            table, key = self._table_and_key(feed_ref)
            table.setdefault(key, {})[feed_ref] = feed_ref
            feed.registered = True
            self._set_watching(True)
        return snapshot

    def end(self, feed: AnyFeed) -> None:
        self._drop([_FeedRef(feed, self._collected.append)])  # equal to the stored reference
        if not feed.closed:
            feed.reset()

    def dispatch(self, change: Changed) -> list[AnyFeed]:
        """Queue a change for the watchers of its channels; return the feeds to wake."""
        self._remove_collected()
        to_wake: list[AnyFeed] = []
        overflowed: list[_FeedRef] = []
        rows = len(change.joined) + len(change.left) + len(change.updated)
        channels = channels_of(change)
        affected = [*self._feeds_watching(channels)]
        if len(affected) > _SCANS_MAX and len(channels) > 1:
            change = _indexed(change)
        for feed_ref in affected:
            feed = feed_ref()
            if not isinstance(feed, WatchFeed) or feed.scope != change.scope:
                continue
            to_wake.append(feed)
            if dropped := feed.put(change, rows):
                overflowed.append(feed_ref)
                self._on_overflow(feed, dropped)
        self._drop(overflowed)
        if self._by_list:
            to_wake += self.dispatch_channels(change.scope, channels.union(change.declarations))
        return to_wake

    def dispatch_channels(self, scope: str, channels: set[str]) -> list[AnyFeed]:
        """Update the `ChannelFeed`s after a change in `channels`; return the feeds to wake."""
        self._remove_collected()
        to_wake: list[AnyFeed] = []
        for changed in self._lists.update(scope, channels):
            version = changed.version()
            for feed_ref in self._by_list.get((scope, changed.prefix), ()):
                feed = feed_ref()
                if isinstance(feed, ChannelFeed) and feed.put(version):
                    to_wake.append(feed)
        return to_wake

    def is_watched_by_name(self, scope: str, channel: str) -> bool:
        feeds = [feed_ref() for feed_ref in self._by_channel.get(channel, {}).values()]
        return any(feed is not None and feed.scope == scope for feed in feeds)

    def reset(self) -> None:
        """Make all watchers restart with a snapshot, after an interrupt."""
        for feed in self.feeds():
            feed.reset()
        # Clear the tables last: a feed that is in no table, but was not reset, would wait forever.
        self._by_channel.clear()
        self._by_prefix.clear()
        self._lists.clear()
        self._by_list.clear()
        self._set_watching(False)

    def feeds(self) -> list[AnyFeed]:
        return [feed for feed_ref in self._refs() if (feed := feed_ref()) is not None]

    # ---------------------------------------------------------------- tables

    def _feeds_watching(self, channels: set[str]) -> Iterator[_FeedRef]:
        if len(channels) <= len(self._by_channel):  # iterate over the smaller of the two
            for channel in channels:
                yield from self._by_channel.get(channel, {}).values()
        else:
            for key, bucket in self._by_channel.items():
                if key in channels:
                    yield from bucket.values()
        if not channels:
            return
        for length, table in self._by_prefix.items():
            prefixes = {channel[:length] for channel in channels} if length else ("",)
            for prefix in prefixes:
                yield from table.get(prefix, {}).values()

    def _refs(self) -> list[_FeedRef]:
        tables = [*self._by_prefix.values(), self._by_channel, self._by_list]
        buckets = [bucket for table in tables for bucket in table.values()]
        return [feed_ref for bucket in buckets for feed_ref in bucket.values()]

    def _table_and_key(self, feed_ref: _FeedRef) -> tuple[_Table, _Key]:
        if feed_ref.is_channel_feed:
            return self._by_list, (feed_ref.scope, feed_ref.prefix)
        if feed_ref.channel is None:
            return self._by_prefix.setdefault(len(feed_ref.prefix), {}), feed_ref.prefix
        return self._by_channel, feed_ref.channel

    def _remove_collected(self) -> None:
        gone: list[_FeedRef] = []
        while self._collected:
            gone.append(self._collected.popleft())
        self._drop(gone)

    def _drop(self, gone: list[_FeedRef]) -> None:
        for feed_ref in gone:
            table, key = self._table_and_key(feed_ref)
            bucket = table.get(key, {})
            bucket.pop(feed_ref, None)
            if bucket:
                continue
            if feed_ref.is_channel_feed:
                # First: after an interrupt, no list may remain that is not updated.
                self._lists.discard(feed_ref.scope, feed_ref.prefix)
            table.pop(key, None)
            if not table and table is self._by_prefix.get(len(feed_ref.prefix)):
                del self._by_prefix[len(feed_ref.prefix)]
        if gone and not (self._by_prefix or self._by_channel or self._by_list):
            self._set_watching(False)
