"""Lists of members that were read: kept until something changes, then mended and not made anew.

And who waits for members of a channel, to be told of the same changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any, Final, Generic, TypeVar
from weakref import ref

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.crdt.delta import MemberRow
from crdtpubsub.engine.effects import Changed
from crdtpubsub.names import NodeId

__all__ = [
    "ROSTERS_MAX",
    "TOUCHED_MAX",
    "CachedMembers",
    "ExpectedMembers",
    "MemberCache",
    "MemberCaches",
]

ROSTERS_MAX: Final = 65_536
"""Channels of one scope whose lists are kept; one more, and all begin anew."""

TOUCHED_MAX: Final = 1024
"""Members of one channel that may differ since its list was made; of more it is made anew."""

T = TypeVar("T")


class CachedMembers(Generic[T]):
    """One channel: its members as they were last read, and who may be another since."""

    __slots__ = ("members", "touched")

    def __init__(self) -> None:
        self.members: tuple[T, ...] | None = None  # None: who made this is about to say
        self.touched: set[tuple[NodeId, str]] = set()


class MemberCache(Generic[T]):
    """The lists of one scope. Under the lock, but for reads of `listed`."""

    __slots__ = ("listed", "member_caches", "reader", "scope")

    def __init__(self, scope: str, reader: object) -> None:
        """Of that scope, nothing read so far; kept as long as that reader is there."""
        self.scope = scope
        self.reader = ref(reader)
        self.listed: dict[str, tuple[T, ...]] = {}
        """Lists that are as they are now. Read without the lock."""
        self.member_caches: dict[str, CachedMembers[T]] = {}
        """All that are kept, by channel."""

    def begin(self, channel: str) -> CachedMembers[T]:
        """Note from now on who changes in `channel`: its list is being made."""
        roster = self.member_caches.get(channel)
        if roster is None:
            if len(self.member_caches) >= ROSTERS_MAX:
                self.lost()
            roster = self.member_caches[channel] = CachedMembers()
        return roster

    def renewed(self, channel: str, roster: CachedMembers[T], members: tuple[T, ...]) -> None:
        """These are its members now; in this order, an interrupt leaves more to do and not less."""
        roster.members = members
        roster.touched = set()
        if self.member_caches.get(channel) is roster:
            self.listed[channel] = members

    def touch(self, channel: str, owner: NodeId, client: str) -> None:
        """That member has come, gone or changed."""
        roster = self.member_caches.get(channel)
        if roster is None:  # nearly always: nobody reads what is written
            return
        roster.touched.add((owner, client))
        self.listed.pop(channel, None)
        if len(roster.touched) > TOUCHED_MAX:
            del self.member_caches[channel]

    def changed(self, effect: Changed) -> None:
        """The same of all whom it names."""
        if effect.scope != self.scope or not self.member_caches:
            return
        if effect.whole:
            self.lost()
            return
        rows: Iterable[MemberRow]
        for rows in (effect.joined, effect.left, effect.updated):
            for channel, client, _, _ in rows:
                self.touch(channel, effect.owner, client)
        for channel in effect.channels:
            self.member_caches.pop(channel, None)
            self.listed.pop(channel, None)

    def lost(self) -> None:
        """Nothing is known of anybody any more."""
        self.member_caches.clear()
        self.listed.clear()


class ExpectedMembers:
    """Who waits for members of which channel: thousands may, and a join is for few of them."""

    __slots__ = ("_bells", "_over", "to_wake")

    def __init__(self) -> None:
        self.to_wake: set[Bell] = set()
        """Where those are put that are to look again: the one of `Core`, once the node runs."""
        self._bells: dict[tuple[str, str], dict[Bell, None]] = {}
        self._over: deque[tuple[tuple[str, str], Bell]] = deque()  # a finalizer may end one

    def __bool__(self) -> bool:
        return bool(self._bells)

    def begin(self, scope: str, channel: str) -> Bell:
        """From now on it is rung when somebody comes to that channel, or goes. Under the lock."""
        self._remove_gone()
        bell = Bell()
        self._bells.setdefault((scope, channel), {})[bell] = None
        return bell

    def wants(self, scope: str, channel: str) -> bool:
        """Whether somebody waits for that channel. Under the lock."""
        self._remove_gone()
        return (scope, channel) in self._bells

    def end(self, scope: str, channel: str, bell: Bell) -> None:
        """Nobody waits for it any more. From any thread, at any moment."""
        self._over.append(((scope, channel), bell))

    def touch(self, scope: str, channels: Iterable[str]) -> None:
        """Members of these are others now. Under the lock."""
        self._remove_gone()
        for channel in channels:
            self.to_wake.update(self._bells.get((scope, channel), ()))

    def touch_all(self) -> None:
        """Anything may have changed: a whole node came or went, or this one ends."""
        self.to_wake.update(*[*self._bells.values()])

    def _remove_gone(self) -> None:
        while self._over:
            key, bell = self._over.popleft()
            bells = self._bells.get(key, {})
            bells.pop(bell, None)
            if not bells:
                self._bells.pop(key, None)


class MemberCaches:
    """Those of all scopes of a node. It holds the channels that somebody has read, of any scope."""

    __slots__ = ("_of", "expected")

    def __init__(self) -> None:
        self._of: list[MemberCache[Any]] = []
        self.expected = ExpectedMembers()

    def __contains__(self, channel: object) -> bool:
        for member_caches in self._of:  # noqa: SIM110  (asked once a channel; a generator costs more)
            if channel in member_caches.member_caches:
                return True
        return False

    def keep(self, member_caches: MemberCache[Any]) -> None:
        """Tell these of every change from now on, and no more those that nobody can read.

        Under the lock, once the node runs.
        """
        self._of = [kept for kept in self._of if kept.reader() is not None] + [member_caches]

    def touch(self, scope: str, channel: str, owner: NodeId, client: str) -> None:
        """That member has come, gone or changed. Under the lock."""
        for member_caches in self._of:
            if member_caches.scope == scope:
                member_caches.touch(channel, owner, client)
        if self.expected:
            self.expected.touch(scope, (channel,))

    def changed(self, effect: Changed, channels: Iterable[str] | None) -> None:
        """The same of all whom it names, in these channels; None: in any. Under the lock."""
        for member_caches in self._of:
            member_caches.changed(effect)
        if channels is None:
            self.expected.touch_all()
        elif self.expected:
            self.expected.touch(effect.scope, channels)

    def lost(self) -> None:
        """Nothing is known any more: of what was broken into, of a node that ended, in a fork."""
        for member_caches in self._of:
            member_caches.lost()
        self.expected.touch_all()
