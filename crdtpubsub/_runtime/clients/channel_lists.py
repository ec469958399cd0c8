"""The lists of channels behind `watch_channels`. All watchers of a scope and prefix share one.

A list is a frozen set of names, its *base*, and a log of the names that have appeared or vanished
since. A watcher keeps no names of its own, only the `Version` that it has last reported: the base,
the log, and the length that the log had then.

The rule: a log is only appended to. So a version never changes, and a reader compares two versions
without the lock. A list whose log is full begins a new base and a new log. The old ones live on
while a slow reader has a version of them, and no longer grow.

A list has only the names with its prefix, so the other channels of its scope cost it nothing.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from crdtpubsub._crdt.prefixes import PrefixIndex
from crdtpubsub._protocol.engine.engine import Engine

LOG_MAX: Final = 8192
"""The maximum length of a log. A list with more names than this has one entry for each, so that
copying them to a new base has a constant cost per change."""

LOOKUPS_MAX: Final = 8192
"""After a change in more channels than this, a list reads all its names again, which is faster."""


@dataclass(frozen=True, slots=True, eq=False)
class Version:
    """A list of channels at one moment. Needs no lock."""

    base: frozenset[str]
    log: list[tuple[str, bool]]  # a name, and whether it is listed from then on
    length: int  # the later entries of `log` belong to later versions

    def names(self) -> set[str]:
        names = set(self.base)
        for name, is_listed in self.log[: self.length]:
            if is_listed:
                names.add(name)
            else:
                names.remove(name)
        return names

    def changes_since(self, earlier: Version) -> tuple[set[str], set[str]]:
        """Return the names that only this version has, and those that only `earlier` has."""
        if earlier.log is not self.log:
            names = self.names()
            earlier_names = earlier.names()
            return names - earlier_names, earlier_names - names
        added: set[str] = set()
        removed: set[str] = set()
        for name, is_listed in self.log[earlier.length : self.length]:
            if name in added:
                added.remove(name)
            elif name in removed:
                removed.remove(name)
            elif is_listed:
                added.add(name)
            else:
                removed.add(name)
        return added, removed


EMPTY: Final = Version(frozenset(), [], 0)


class ChannelList:
    """The channels of one scope that have one prefix. Requires the lock."""

    def __init__(self, engine: Engine, scope: str, prefix: str) -> None:
        self.scope = scope
        self.prefix = prefix
        self._engine = engine
        self._begin_log(engine.names(scope, prefix))

    def _begin_log(self, names: set[str]) -> None:
        self._names = names
        self._base = frozenset(names)
        self._log: list[tuple[str, bool]] = []

    def version(self) -> Version:
        return Version(self._base, self._log, len(self._log))

    def look_up(self, channels: Iterable[str]) -> bool:
        """Update these channels from the engine; return whether any has appeared or vanished."""
        has_changed = False
        for channel in channels:
            is_listed = self._engine.has_name(self.scope, channel)
            if is_listed == (channel in self._names):
                continue
            has_changed = True
            self._log.append((channel, is_listed))
            if is_listed:
                self._names.add(channel)
            else:
                self._names.remove(channel)
        if len(self._log) > max(LOG_MAX, len(self._names)):
            self._begin_log(self._names)
        return has_changed

    def reload(self) -> bool:
        """Update all channels from the engine; return whether any has appeared or vanished."""
        names = self._engine.names(self.scope, self.prefix)
        if names == self._names:
            return False
        self._begin_log(names)
        return True


class ChannelLists:
    """The watched lists of a node. Requires the lock.

    A changed channel costs one lookup per distinct prefix length, regardless of the number of
    lists.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        # By the length of the prefix, by the prefix, and by the scope.
        self._tables: dict[int, dict[str, dict[str, ChannelList]]] = {}

    def open(self, scope: str, prefix: str) -> ChannelList:
        """Return a list, which `update` keeps current until `discard`."""
        by_scope = self._tables.setdefault(len(prefix), {}).setdefault(prefix, {})
        if scope not in by_scope:
            by_scope[scope] = ChannelList(self._engine, scope, prefix)
        return by_scope[scope]

    def discard(self, scope: str, prefix: str) -> None:
        table = self._tables.get(len(prefix), {})
        by_scope = table.get(prefix, {})
        by_scope.pop(scope, None)
        if not by_scope:
            table.pop(prefix, None)
        if not table:
            self._tables.pop(len(prefix), None)

    def clear(self) -> None:
        self._tables.clear()

    def may_list(self, channel: str) -> bool:
        """Return whether `channel` has the prefix of a list, in any scope."""
        for length, table in self._tables.items():  # noqa: SIM110  (a generator costs more)
            if channel[:length] in table:
                return True
        return False

    def update(self, scope: str, channels: set[str]) -> list[ChannelList]:
        """Update the lists after a change in `channels`; return those that have changed."""
        changed: list[ChannelList] = []
        index = PrefixIndex(channels)
        for length, table in self._tables.items():
            for prefix in {channel[:length] for channel in channels}:
                channel_list = table.get(prefix, {}).get(scope)
                if channel_list is None:
                    continue
                if len(channels) > LOOKUPS_MAX:
                    has_changed = channel_list.reload()
                else:
                    has_changed = channel_list.look_up(index.find(prefix))
                if has_changed:
                    changed.append(channel_list)
        return changed
