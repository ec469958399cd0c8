"""Queues of changes for watchers of channels, and the table of those watchers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterator
from typing import Final, Self
from weakref import ref

from crdtpubsub.crdt.owner import Listing
from crdtpubsub.engine.effects import Changed
from crdtpubsub.engine.engine import Engine
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.feed import Feed

__all__ = ["CHANGES_MAX", "ROWS_MAX", "WatchFeed", "Watchers"]

CHANGES_MAX: Final = 1024
"""The maximum number of changes queued for a watcher. On overflow it restarts with a snapshot."""

ROWS_MAX: Final = 65_536
"""The maximum number of member rows in a watcher's queue. An empty queue accepts any change."""


class WatchFeed(Feed[Changed]):
    """The unread changes of one watcher. Requires the lock.

    A slow watcher loses its whole backlog, and receives nothing until it takes a new snapshot.
    """

    __slots__ = ("_rows", "channel", "prefix", "registered", "scope")

    def __init__(
        self, scope: str, channel: str | None, prefix: str, changes_max: int = CHANGES_MAX
    ) -> None:
        """Create a feed for `channel`, or, if that is None, for all channels with `prefix`."""
        super().__init__(changes_max)
        self.scope = scope
        self.channel = channel
        self.prefix = prefix
        self.registered = False
        self._rows = 0

    @property
    def watched(self) -> str:
        """The channel, or the prefix followed by `*`."""
        return f"{self.prefix}*" if self.channel is None else self.channel

    @property
    def ready(self) -> bool:
        """Whether there are changes to read, or a snapshot to make."""
        return bool(self._queue) or not self.registered

    def wants(self, channel: str) -> bool:
        """Return whether changes of that channel belong into this feed."""
        if self.channel is not None:
            return channel == self.channel
        return channel.startswith(self.prefix)

    def put(self, change: Changed) -> int:
        """Queue a change; return the number of changes dropped. An overflow drops all of them."""
        rows = len(change.joined) + len(change.left) + len(change.updated)
        if self._queue and (self.full or self._rows + rows > ROWS_MAX):
            return self.reset() + 1
        self._queue.append(change)
        self._rows += rows
        return 0

    def take(self) -> list[Changed]:
        """Remove and return all changes."""
        taken = list(self._queue)
        self._queue.clear()
        self._rows = 0
        return taken

    def reset(self) -> int:
        """Drop all changes and require a new snapshot; return the number of changes dropped."""
        lost = len(self.take())
        self.registered = False
        return lost


class _FeedRef(ref[WatchFeed]):
    """A weak reference to a feed, which keeps its table key after the feed is collected."""

    __slots__ = ("channel", "prefix")

    channel: str | None
    prefix: str

    def __new__(cls, feed: WatchFeed, gone: Callable[[ref[WatchFeed]], object]) -> Self:
        feed_ref = super().__new__(cls, feed, gone)
        feed_ref.channel, feed_ref.prefix = feed.channel, feed.prefix
        return feed_ref


_Table = dict[str, dict[ref[WatchFeed], _FeedRef]]
"""Channel or prefix -> the feeds that watch it.

The inner dict makes removal O(1): thousands of feeds may be removed at once, under the lock. A
stored reference is found by identity after its feed is collected, and before that by any reference
to the same feed.
"""


class Watchers:
    """Dispatches each change to the feeds that watch its channels. Requires the lock.

    A changed channel costs one lookup by name and one per distinct prefix length, regardless of the
    number of prefixes. Feeds are weakly referenced.
    """

    def __init__(self, engine: Engine, on_overflow: Callable[[WatchFeed, int], object]) -> None:
        """Create empty tables. `on_overflow` gets each feed that lost changes, and their number."""
        self._engine = engine
        self._on_overflow = on_overflow
        self._by_channel: _Table = {}
        self._by_prefix: dict[int, _Table] = {}  # by length
        self._collected: deque[ref[WatchFeed]] = deque()  # appended to without the lock
        self._cached_channels: Container[str] = ()
        self._set_watching(False)

    def __len__(self) -> int:
        return len(self._refs())

    def _set_watching(self, watched: bool) -> None:
        self.any = watched
        self._engine.watch(watched, self)

    def __contains__(self, channel: object) -> bool:
        """Return whether each change must name the members of `channel`."""
        return channel in self._cached_channels or (self.any and self.may_watch(str(channel)))

    def may_watch(self, channel: str) -> bool:
        """Return whether `channel` may have a watcher, in any scope."""
        if channel in self._by_channel:
            return True
        for length, table in self._by_prefix.items():  # noqa: SIM110  (a generator costs more)
            if channel[:length] in table:
                return True
        return False

    def set_cached(self, channels: Container[str]) -> None:
        """Make changes name the members of the cached `channels`, even without a watcher."""
        self._cached_channels = channels

    def begin(self, feed: WatchFeed) -> list[tuple[NodeId, Listing]]:
        """Register `feed`; return the members of its initial snapshot, by owner."""
        members, listed = self._engine.set_of(feed.scope), self._engine.listed
        listings = [
            (owner, members.listing(owner, feed.channel, feed.prefix))
            for owner in sorted(members.owners())
            if listed(owner)
        ]
        self._remove_collected()
        if not feed.registered:
            feed_ref = _FeedRef(feed, self._collected.append)
            table, key = self._locate(feed_ref)
            table.setdefault(key, {})[feed_ref] = feed_ref
            feed.registered = True
            self._set_watching(True)
        return listings

    def end(self, feed: WatchFeed) -> None:
        """Unregister `feed`, and drop its unread changes."""
        self._drop([_FeedRef(feed, self._collected.append)])
        feed.reset()

    def dispatch(self, change: Changed, channels: set[str] | None) -> list[WatchFeed]:
        """Queue a change for the watchers of `channels`; return the feeds whose readers to wake.

        If `channels` is None, the channels are taken from the listings in `change`.
        """
        if not self.any:  # the common case
            return []
        self._remove_collected()
        to_wake: list[WatchFeed] = []
        lost: list[_FeedRef] = []
        for feed_ref in self._affected(change, channels):
            if (feed := feed_ref()) is None or feed.scope != change.scope:
                continue
            to_wake.append(feed)
            if changes := feed.put(change):
                lost.append(feed_ref)
                self._on_overflow(feed, changes)
        self._drop(lost)
        return to_wake

    def wants(self, scope: str, channel: str) -> bool:
        """Return whether `channel` is watched by name, not just by prefix, in `scope`."""
        feeds = [feed_ref() for feed_ref in self._by_channel.get(channel, {}).values()]
        return any(feed is not None and feed.scope == scope for feed in feeds)

    def reset(self) -> None:
        """Make all watchers restart with a snapshot, after an interrupt."""
        for feed in self.feeds():
            feed.reset()
        # Clear the tables last: a feed that is in no table, but was not reset, would wait forever.
        self._by_channel.clear()
        self._by_prefix.clear()
        self._set_watching(False)

    def feeds(self) -> list[WatchFeed]:
        """Return all feeds."""
        return [feed for feed_ref in self._refs() if (feed := feed_ref()) is not None]

    # ---------------------------------------------------------------- tables

    def _affected(self, change: Changed, channels: set[str] | None) -> Iterator[_FeedRef]:
        if channels is None:
            channels = set()
            for rows in (change.joined, change.left):
                if isinstance(rows, Listing):
                    channels.update(rows.channels)
        if len(channels) <= len(self._by_channel):
            for channel in channels:
                yield from self._by_channel.get(channel, {}).values()
        else:
            for channel in self._by_channel:
                if channel in channels:
                    yield from self._by_channel[channel].values()
        for length, table in self._by_prefix.items() if channels else ():
            for prefix in {channel[:length] for channel in channels} if length else ("",):
                yield from table.get(prefix, {}).values()

    def _refs(self) -> list[_FeedRef]:
        tables = [*self._by_prefix.values(), self._by_channel]
        return [
            feed_ref
            for table in tables
            for bucket in table.values()
            for feed_ref in bucket.values()
        ]

    def _locate(self, feed_ref: _FeedRef) -> tuple[_Table, str]:
        if feed_ref.channel is None:
            return self._by_prefix.setdefault(len(feed_ref.prefix), {}), feed_ref.prefix
        return self._by_channel, feed_ref.channel

    def _remove_collected(self) -> None:
        gone: list[_FeedRef] = []
        while self._collected:
            feed_ref = self._collected.popleft()
            if isinstance(feed_ref, _FeedRef):
                gone.append(feed_ref)
        self._drop(gone)

    def _drop(self, gone: list[_FeedRef]) -> None:
        for feed_ref in gone:
            table, key = self._locate(feed_ref)
            bucket = table.get(key, {})
            bucket.pop(feed_ref, None)
            if not bucket:
                table.pop(key, None)
            if not table and feed_ref.channel is None:
                del self._by_prefix[len(feed_ref.prefix)]
        if gone and not self._by_prefix and not self._by_channel:
            self._set_watching(False)
