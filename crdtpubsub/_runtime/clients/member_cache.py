"""Caches the member lists that were read, and wakes the callers that wait for members.

The rule: `MemberCache.listed` never holds a stale list, so it can be read without the lock. A
change removes its channel from `listed`, and records the member as *touched*. The next read patches
the old list instead of rebuilding it.

`_runtime/operations/views.py` does the reads. For one channel:

    first read    `begin` creates the entry, and `store` puts the list into it and into `listed`
    Ann joins     `touch` adds Ann to the entry's `touched`, and removes the list from `listed`
    next read     the reader inserts Ann into the entry's list, and calls `store` again
"""

from collections import deque
from collections.abc import Iterable
from typing import Any, Final
from weakref import ref

from crdtpubsub._crdt.delta import MemberRow
from crdtpubsub._protocol.engine.effects import Changed
from crdtpubsub._runtime.clients.watchers import channels_of
from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub.names import NodeId

CACHED_CHANNELS_MAX: Final = 65_536
"""The maximum number of cached channels per scope. One more clears the whole cache."""

EMPTY_CHANNELS_MAX: Final = 1024
"""The maximum number of cached channels without members. Most will never be used again."""

TOUCHED_MAX: Final = 1024
"""The maximum number of changed members to patch into a list. With more, the list is rebuilt."""


class CachedMembers[T]:
    """The members of one channel at the last read, and the members that have changed since."""

    __slots__ = ("members", "touched")

    def __init__(self) -> None:
        self.members: tuple[T, ...] | None = None  # None while the first list is being built
        self.touched: set[tuple[NodeId, str]] = set()  # (owner, client)


class MemberCache[T]:
    """The member lists of one scope. All access requires the lock, except reading `listed`."""

    __slots__ = ("_empty", "entries", "listed", "reader", "scope")

    def __init__(self, scope: str, reader: object) -> None:
        """Create an empty cache. It gets changes until its user, `reader`, is garbage-collected."""
        self.scope = scope
        self.reader = ref(reader)
        self.listed: dict[str, tuple[T, ...]] = {}
        """The up-to-date lists, by channel. Read without the lock."""
        self.entries: dict[str, CachedMembers[T]] = {}
        """All entries, up to date or not, by channel."""
        self._empty: dict[str, None] = {}  # the channels that were last read as empty, in order

    def begin(self, channel: str) -> CachedMembers[T]:
        """Start tracking the changes of `channel`, whose list is being built; return its entry."""
        entry = self.entries.get(channel)
        if entry is None:
            if len(self.entries) >= CACHED_CHANNELS_MAX:
                self.clear()
            entry = self.entries[channel] = CachedMembers()
        return entry

    def store(self, channel: str, entry: CachedMembers[T], members: tuple[T, ...]) -> None:
        """Store `members` as the current list of `channel`.

        The order of the statements matters: an interrupt causes extra work, never a stale list.
        """
        entry.members = members
        entry.touched = set()
        if self.entries.get(channel) is entry:  # an entry that was dropped has missed changes
            self.listed[channel] = members
        if not members:
            self._limit_empty(channel)

    def _limit_empty(self, channel: str) -> None:
        self._empty[channel] = None
        if len(self._empty) > EMPTY_CHANNELS_MAX:
            oldest = next(iter(self._empty))
            del self._empty[oldest]
            if self.listed.get(oldest) == ():
                del self.listed[oldest]
                del self.entries[oldest]

    def touch(self, channel: str, owner: NodeId, client: str) -> None:
        entry = self.entries.get(channel)
        if entry is None:  # the common case: the channel was never read
            return
        entry.touched.add((owner, client))
        self.listed.pop(channel, None)
        # Drop the entry if too many members have changed for a patch. Also drop it once as many
        # have changed as it lists: they may all have left, and the channel may never be read again.
        listed_count = TOUCHED_MAX if entry.members is None else len(entry.members)
        if len(entry.touched) >= min(listed_count, TOUCHED_MAX):
            del self.entries[channel]

    def changed(self, effect: Changed) -> None:
        if effect.whole:  # all members of one node have changed, and the effect may not name them
            self.clear()
            return
        rows: Iterable[MemberRow]
        for rows in (effect.joined, effect.left, effect.updated):
            for channel, client, _, _ in rows:
                self.touch(channel, effect.owner, client)
        for channel in effect.channels:  # these have joins that `effect.joined` omits
            self.entries.pop(channel, None)
            self.listed.pop(channel, None)

    def clear(self) -> None:
        self.entries.clear()
        self.listed.clear()


class MemberWaiters:
    """The callers that wait for members, by channel, so that a join wakes only its own waiters.

    Thousands of callers may be waiting at a time.
    """

    __slots__ = ("_finished", "bells", "to_wake")

    def __init__(self, to_wake: set[Bell]) -> None:
        self.to_wake = to_wake
        # Each waiter has its own bell, which wakes it. The key is `(scope, channel)`.
        self.bells: dict[tuple[str, str], dict[Bell, None]] = {}
        # Appended to without the lock.
        self._finished: deque[tuple[tuple[str, str], Bell]] = deque()

    def begin(self, scope: str, channel: str) -> Bell:
        """Return a new bell that rings when the members of `channel` change. Requires the lock."""
        self._remove_finished()
        bell = Bell()
        self.bells.setdefault((scope, channel), {})[bell] = None
        return bell

    def any(self) -> bool:
        self._remove_finished()
        return bool(self.bells)

    def has_waiter(self, scope: str, channel: str) -> bool:
        """Requires the lock."""
        self._remove_finished()
        return (scope, channel) in self.bells

    def end(self, scope: str, channel: str, bell: Bell) -> None:
        """Unregister `bell`. Safe from any thread, and in a finalizer."""
        self._finished.append(((scope, channel), bell))

    def touch(self, scope: str, channels: Iterable[str]) -> None:
        """Schedule a wake-up for the waiters of `channels`. Requires the lock."""
        self._remove_finished()
        for channel in channels:
            self.to_wake.update(self.bells.get((scope, channel), ()))

    def touch_all(self) -> None:
        """Schedule a wake-up for all waiters, as when a peer comes or goes, or this node closes."""
        bells_by_channel = list(self.bells.values())  # a copy, since the caller may lack the lock
        self.to_wake.update(*bells_by_channel)

    def _remove_finished(self) -> None:
        while self._finished:
            key, bell = self._finished.popleft()
            bells = self.bells.get(key, {})
            bells.pop(bell, None)
            if not bells:
                self.bells.pop(key, None)


class MemberCaches:
    """The member caches of all scopes. `in` tests whether any scope caches a channel."""

    __slots__ = ("_caches", "waiters")

    def __init__(self, to_wake: set[Bell]) -> None:
        self._caches: list[MemberCache[Any]] = []
        self.waiters = MemberWaiters(to_wake)

    def __contains__(self, channel: object) -> bool:
        for cache in self._caches:  # noqa: SIM110  (called per channel; a generator is slower)
            if channel in cache.entries:
                return True
        return False

    def register(self, cache: MemberCache[Any]) -> None:
        """Requires the lock."""
        self._caches = [other for other in self._caches if other.reader() is not None] + [cache]

    def touch(self, scope: str, channel: str, owner: NodeId, client: str) -> None:
        """Record that a member joined, left or was updated. Requires the lock."""
        for cache in self._caches:
            if channel in cache.entries and cache.scope == scope:
                cache.touch(channel, owner, client)
        if self.waiters.bells:
            self.waiters.touch(scope, (channel,))

    def changed(self, effect: Changed) -> None:
        """Requires the lock."""
        for cache in self._caches:
            if cache.entries and cache.scope == effect.scope:
                cache.changed(effect)
        if effect.whole:
            self.waiters.touch_all()
        elif self.waiters.bells:
            self.waiters.touch(effect.scope, channels_of(effect))

    def clear(self) -> None:
        """Discard all lists and wake all waiters: after an interrupt or a fork, or on close."""
        for cache in self._caches:
            cache.clear()
        self.waiters.touch_all()
