"""`watch(grace_s=...)`: a leave is reported late, and not at all if the member's id returns."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Generator, Hashable, Iterable
from heapq import merge
from math import inf
from typing import NamedTuple, TypeVar

from crdtpubsub.api.types import Member
from crdtpubsub.api.watch import SLICE, Change, Snapshot, Watch, WatchReader
from crdtpubsub.crdt.owner import Listing
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.clients.watchers import Cause, WatchFeed
from crdtpubsub.runtime.runtime import Runtime
from crdtpubsub.system import monotonic

T = TypeVar("T")

Steps = Generator[None, None, T]
"""Work that yields after each slice, and returns its result."""

Identify = Callable[[Member], Hashable]
"""Returns the identity of a member. A member has returned if one of equal identity is present."""

_Slot = tuple[NodeId, str, str]
"""The node, channel and id of a member, which is also the order of a `Snapshot`."""


def _slot(member: Member) -> _Slot:
    return member.node, member.channel, member.id


class _IdentifiedMember(NamedTuple):
    identity: Hashable
    member: Member


class _DelayedLeave(NamedTuple):
    due_at: float
    cause: Cause
    member: Member


class _ListedMembers:
    """The members that a reader lists: those that are present, and those whose leave is delayed.

    Only the last member of an identity has a delayed leave. Another one is superseded at once.
    """

    def __init__(self, identify: Identify) -> None:
        self.identify = identify
        self._entries: dict[_Slot, _IdentifiedMember] = {}
        self._slots: dict[Hashable, dict[_Slot, None]] = {}  # by identity
        self._delayed: OrderedDict[_Slot, _DelayedLeave] = OrderedDict()  # the earliest first
        # Since the last report: the earlier entry of each changed slot, and the new identities.
        self._before: dict[_Slot, _IdentifiedMember | None] = {}
        self._new: set[Hashable] = set()
        self._steps = 0

    @property
    def due_at(self) -> float:
        """The time of the earliest delayed leave."""
        return next(iter(self._delayed.values())).due_at if self._delayed else inf

    def apply(self, change: Change, due_at: float) -> Steps[None]:
        """Record a change for the next `report`, and delay its leaves until `due_at`."""
        for member in (*change.joined, *change.updated):
            self._add(member)
            yield from self._step()
        for member in change.left:
            self._leave(_DelayedLeave(due_at, change.cause, member))
            yield from self._step()

    def report(self, cause: Cause) -> Steps[Change | None]:
        """Return what differs since the last report."""
        joined: list[Member] = []
        updated: list[Member] = []
        superseded: list[_IdentifiedMember] = []
        reported: set[Hashable] = set()
        for slot, old in self._before.items():
            if (entry := self._entries.get(slot)) is None:
                superseded += [old] if old else []
            # An equal `ref` means that the member's node was down and is back: no change to report.
            elif old is None or old.member.ref != entry.member.ref:
                first = entry.identity in self._new and entry.identity not in reported
                (joined if first else updated).append(entry.member)
                reported.add(entry.identity)
            yield from self._step()
        for identity, _ in superseded:  # a dict by id may hold the superseded member: name another
            if identity not in reported and (slots := self._slots.get(identity)):
                updated.append(self._entries[next(reversed(slots))].member)
                reported.add(identity)
            yield from self._step()
        self._before, self._new = {}, set()
        if not (joined or updated or superseded):
            return None
        return Change(tuple(joined), (), tuple(updated), cause, tuple([m for _, m in superseded]))

    def expire(self, now: float) -> Steps[Change]:
        """Return the earliest leaves that are due and have one cause. At least one must be due."""
        left: list[Member] = []
        cause = next(iter(self._delayed.values())).cause
        while self._delayed:
            slot, leave = next(iter(self._delayed.items()))
            if leave.due_at > now or leave.cause is not cause:
                break
            self._drop(slot)
            left.append(leave.member)
            yield from self._step()
        return Change((), tuple(left), (), cause)

    def restart(
        self, old: _ListedMembers, members: tuple[Member, ...], now: float, due_at: float
    ) -> Steps[Snapshot]:
        """Fill this new roster with `members`, and with those of `old` whose leave is not yet due.

        An interrupt may have left `old` half changed, so its indexes are not used.
        """
        for member in members:
            self._put(_slot(member), _IdentifiedMember(self.identify(member), member))
            yield from self._step()
        for slot, leave in old._delayed.items():
            if leave.due_at > now:
                self._keep(slot, old._entries[slot], leave)
            yield from self._step()
        for slot, entry in old._entries.items():
            if slot not in self._entries and slot not in old._delayed:  # its cause was lost
                self._keep(slot, entry, _DelayedLeave(due_at, Cause.OP, entry.member))
            yield from self._step()
        slots, runs = [*self._delayed], []
        for at in range(0, len(slots), SLICE):
            runs.append([self._entries[slot].member for slot in sorted(slots[at : at + SLICE])])
            yield
        listed: list[Member] = []
        for member in merge(members, *runs, key=_slot):
            listed.append(member)
            yield from self._step()
        return Snapshot(tuple(listed))

    def _add(self, member: Member) -> None:
        slot, identity = _slot(member), self.identify(member)
        if (slots := self._slots.get(identity)) is None:
            self._new.add(identity)
        elif (other := next(reversed(slots))) in self._delayed:
            self._before.setdefault(other, self._drop(other))
        self._before.setdefault(slot, self._drop(slot))
        self._put(slot, _IdentifiedMember(identity, member))

    def _leave(self, leave: _DelayedLeave) -> None:
        slot = _slot(leave.member)
        if (entry := self._entries.get(slot)) is None:
            return
        if len(self._slots[entry.identity]) > 1:
            self._before.setdefault(slot, self._drop(slot))
        else:
            self._delayed.setdefault(slot, leave)

    def _keep(self, slot: _Slot, entry: _IdentifiedMember, leave: _DelayedLeave) -> None:
        if slot not in self._entries and entry.identity not in self._slots:
            self._put(slot, entry)
            self._delayed[slot] = leave

    def _put(self, slot: _Slot, entry: _IdentifiedMember) -> None:
        self._entries[slot] = entry
        self._slots.setdefault(entry.identity, {})[slot] = None

    def _drop(self, slot: _Slot) -> _IdentifiedMember | None:
        self._delayed.pop(slot, None)  # first: `restart` needs an entry for each delayed leave
        if (entry := self._entries.pop(slot, None)) is not None:
            slots = self._slots[entry.identity]
            del slots[slot]
            if not slots:
                del self._slots[entry.identity]
        return entry

    def _step(self) -> Iterable[None]:
        """Count the work on one member; return one item to yield if that ends a slice."""
        self._steps += 1
        return () if self._steps % SLICE else (None,)


class GraceReader(WatchReader):
    """A `WatchReader` that delays leaves by `grace_s`.

    The roster sees each change before changes are merged, so that the shortest return counts. A
    leave is reported only after a read of the feed at or past its time, so that a return in the
    backlog of a slow reader counts, too.
    """

    def __init__(
        self, runtime: Runtime, feed: WatchFeed, interval_s: float, grace_s: float
    ) -> None:
        super().__init__(runtime, feed, interval_s)
        self.roster = _ListedMembers(lambda member: (member.channel, member.id))
        self._grace_s = grace_s
        self._due_at = inf  # of the roster, for threads that do not hold the reader's lock

    @property
    def ready(self) -> bool:
        """Whether there are changes to read, or leaves to report."""
        return super().ready or self.wake_at <= monotonic()

    @property
    def wake_at(self) -> float:
        """The time of the next change or late leave, but not before the interval ends."""
        if self._overdue:
            return self._due_at
        return min(super().wake_at, max(self._due_at, self._next_at))

    @property
    def _overdue(self) -> bool:
        return self._due_at <= self._read_at and self.feed.registered

    def _begin(self) -> Steps[Snapshot | Change | None] | None:
        if self._changes:
            return self._then_schedule(self._apply())
        if self._overdue and not self.ended:
            return self._then_schedule(self.roster.expire(self._read_at))
        return super()._begin()

    def _apply(self) -> Steps[Change | None]:
        """Apply the next change; with an interval, all leading changes that have its cause."""
        changes, cause = self._changes, self._changes[0].cause
        due_at = monotonic() + self._grace_s
        while True:
            if (change := (yield from self._change(changes.popleft()))) is not None:
                yield from self.roster.apply(change, due_at)
            if not (self._interval_s and changes and changes[0].cause is cause):
                return (yield from self.roster.report(cause))

    def _snapshot(self, listings: list[tuple[NodeId, Listing]]) -> Steps[Snapshot]:
        members = (yield from super()._snapshot(listings)).members
        roster, due_at = _ListedMembers(self.roster.identify), monotonic() + self._grace_s
        snapshot = yield from roster.restart(self.roster, members, self._read_at, due_at)
        self.roster = roster
        self._schedule()
        return snapshot

    def _then_schedule(self, work: Steps[T]) -> Steps[T]:
        item = yield from work
        self._schedule()
        return item

    def _schedule(self) -> None:
        before, self._due_at = self._due_at, self.roster.due_at
        if self._due_at < before:
            self.feed.bell.ring()  # other readers may be waiting without a timeout


def identify_by(watch: Watch, identify: Identify) -> None:
    """Make a watch that was not read yet identify members by `identify` instead of their id."""
    if isinstance(reader := watch._reader, GraceReader):  # noqa: SLF001
        reader.roster.identify = identify
