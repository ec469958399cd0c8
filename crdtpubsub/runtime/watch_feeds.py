"""Queues of changes for watchers of channels, and the table of those watchers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterator
from typing import Final, Self
from weakref import ref

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.crdt.owner import Listing
from crdtpubsub.engine.effects import Changed
from crdtpubsub.engine.engine import Engine
from crdtpubsub.names import NodeId

__all__ = ["CHANGES_MAX", "ROWS_MAX", "WatchFeed", "Watchers"]

CHANGES_MAX: Final = 1024
"""Changes that wait for one watcher; one more, and it begins again with a snapshot."""

ROWS_MAX: Final = 65_536
"""The same in members that came, left or changed. A change of any size finds room alone."""


class WatchFeed:
    """The changes of some channels that one watcher has not read. Used under the lock.

    A watcher that reads too slowly loses all of them, is fed no more, and begins again with a
    snapshot. So it differs from `NoticeFeed`, which drops the oldest and has a lock of its own.
    """

    __slots__ = (
        "__weakref__",
        "_rows",
        "_waiting",
        "bell",
        "changes_max",
        "channel",
        "closed",
        "fed",
        "prefix",
        "scope",
    )

    def __init__(
        self, scope: str, channel: str | None, prefix: str, changes_max: int = CHANGES_MAX
    ) -> None:
        """Feed changes of one channel of that scope, or of all that begin with `prefix`."""
        self.changes_max = changes_max
        self.scope = scope
        self.channel = channel
        self.prefix = prefix
        self.bell = Bell()
        self.fed = False
        self.closed = False
        self._waiting: deque[Changed] = deque()
        self._rows = 0

    @property
    def watched(self) -> str:
        """The channel, or the prefix followed by `*`."""
        return f"{self.prefix}*" if self.channel is None else self.channel

    @property
    def ready(self) -> bool:
        """Whether there are changes to read, or a snapshot to make."""
        return bool(self._waiting) or not self.fed

    def wants(self, channel: str) -> bool:
        """Return whether changes of that channel belong into this feed."""
        if self.channel is not None:
            return channel == self.channel
        return channel.startswith(self.prefix)

    def put(self, change: Changed) -> int:
        """Queue a change. If too much waits, drop all, and return how many changes that were."""
        rows = len(change.joined) + len(change.left) + len(change.updated)
        waiting = self._waiting
        if waiting and (len(waiting) >= self.changes_max or self._rows + rows > ROWS_MAX):
            return self.lose() + 1
        waiting.append(change)
        self._rows += rows
        return 0

    def take(self) -> list[Changed]:
        """Remove and return all changes."""
        taken = list(self._waiting)
        self._waiting.clear()
        self._rows = 0
        return taken

    def lose(self) -> int:
        """Drop all changes and feed it no more; return how many there were."""
        lost = len(self.take())
        self.fed = False
        return lost

    def wake(self) -> None:
        """Wake the reader. Not under the lock."""
        self.bell.ring()


class _Known(ref[WatchFeed]):
    """A feed that may be gone, and which table it is in."""

    __slots__ = ("channel", "prefix")

    channel: str | None
    prefix: str

    def __new__(cls, feed: WatchFeed, gone: Callable[[ref[WatchFeed]], object]) -> Self:
        known = super().__new__(cls, feed, gone)
        known.channel, known.prefix = feed.channel, feed.prefix
        return known


_Table = dict[str, dict[ref[WatchFeed], _Known]]
"""Channel or prefix -> who watches it. Of these one goes at the price of one: thousands may be
forgotten at the same time, under the lock. A reference that is kept is found also when its feed is
gone, and by any other to the same feed."""


class Watchers:
    """Hands every change to the feeds it concerns. Under the lock, all of it.

    A change of one channel looks at the watchers of that channel, and of what it begins with:
    once for each length that a watched prefix has, however many there are. A feed that nobody
    holds any more is forgotten.
    """

    def __init__(self, engine: Engine, behind: Callable[[WatchFeed, int], object]) -> None:
        """`behind` is called with each feed that lost changes, and how many."""
        self._engine = engine
        self._behind = behind
        self._of_channel: _Table = {}
        self._of_prefix: dict[int, _Table] = {}  # by length
        self._gone: deque[ref[WatchFeed]] = deque()  # a finalizer may come at any moment
        self._read: Container[str] = ()  # of these the members are named, though nobody watches
        self._watching(False)

    def __len__(self) -> int:
        return len(self._refs())

    def _watching(self, watched: bool) -> None:
        self.any = watched
        self._engine.watch(watched, self)

    def __contains__(self, channel: object) -> bool:
        """Return whether each change must name the members of `channel`."""
        return channel in self._read or (self.any and self.see(str(channel)))

    def see(self, channel: str) -> bool:
        """Return whether somebody may watch `channel`, in any scope."""
        if channel in self._of_channel:
            return True
        for length, table in self._of_prefix.items():  # noqa: SIM110  (a generator costs more)
            if channel[:length] in table:
                return True
        return False

    def read(self, channels: Container[str]) -> None:
        """Name the members of these in every change, though nobody watches."""
        self._read = channels

    def begin(self, feed: WatchFeed) -> list[tuple[NodeId, Listing]]:
        """Feed it from now on; return the members that it begins with, by owner."""
        members, listed = self._engine.set_of(feed.scope), self._engine.listed
        listings = [
            (owner, members.listing(owner, feed.channel, feed.prefix))
            for owner in sorted(members.owners())
            if listed(owner)
        ]
        self._remove_gone()
        if not feed.fed:
            known = _Known(feed, self._gone.append)
            table, key = self._place(known)
            table.setdefault(key, {})[known] = known
            feed.fed = True
            self._watching(True)
        return listings

    def end(self, feed: WatchFeed) -> None:
        """NoticeFeed it no more."""
        self._drop([_Known(feed, self._gone.append)])
        feed.lose()

    def tell(self, change: Changed, channels: set[str] | None) -> list[WatchFeed]:
        """Queue a change for the watchers of `channels`; return the feeds whose readers to wake.

        `channels` None: the channels are in the change.
        """
        if not self.any:  # nearly always
            return []
        self._remove_gone()
        told: list[WatchFeed] = []
        lost: list[_Known] = []
        for known in self._concerned(change, channels):
            if (feed := known()) is None or feed.scope != change.scope:
                continue
            told.append(feed)
            if changes := feed.put(change):
                lost.append(known)
                self._behind(feed, changes)
        self._drop(lost)
        return told

    def wants(self, scope: str, channel: str) -> bool:
        """Return whether that channel is watched."""
        feeds = [known() for known in self._of_channel.get(channel, {}).values()]
        return any(feed is not None and feed.scope == scope for feed in feeds)

    def lose(self) -> None:
        """Have all watchers begin again with a snapshot, after an interrupt."""
        for feed in self.feeds():
            feed.lose()
        self._of_channel.clear()  # last: one that is in no table, and does not know, waits in vain
        self._of_prefix.clear()
        self._watching(False)

    def feeds(self) -> list[WatchFeed]:
        """Return all feeds."""
        return [feed for known in self._refs() if (feed := known()) is not None]

    # ---------------------------------------------------------------- tables

    def _concerned(self, change: Changed, channels: set[str] | None) -> Iterator[_Known]:
        if channels is None:
            channels = set()
            for rows in (change.joined, change.left):
                if isinstance(rows, Listing):
                    channels.update(rows.channels)
        if len(channels) <= len(self._of_channel):
            for channel in channels:
                yield from self._of_channel.get(channel, {}).values()
        else:
            for channel in self._of_channel:
                if channel in channels:
                    yield from self._of_channel[channel].values()
        for length, table in self._of_prefix.items() if channels else ():
            for prefix in {channel[:length] for channel in channels} if length else ("",):
                yield from table.get(prefix, {}).values()

    def _refs(self) -> list[_Known]:
        tables = [*self._of_prefix.values(), self._of_channel]
        return [known for table in tables for some in table.values() for known in some.values()]

    def _place(self, known: _Known) -> tuple[_Table, str]:
        if known.channel is None:
            return self._of_prefix.setdefault(len(known.prefix), {}), known.prefix
        return self._of_channel, known.channel

    def _remove_gone(self) -> None:
        gone: list[_Known] = []
        while self._gone:
            known = self._gone.popleft()
            if isinstance(known, _Known):
                gone.append(known)
        self._drop(gone)

    def _drop(self, gone: list[_Known]) -> None:
        for known in gone:
            table, key = self._place(known)
            some = table.get(key, {})
            some.pop(known, None)
            if not some:
                table.pop(key, None)
            if not table and known.channel is None:
                del self._of_prefix[len(known.prefix)]
        if gone and not self._of_prefix and not self._of_channel:
            self._watching(False)
