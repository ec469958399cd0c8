"""`watch(grace_s=..., key=...)`: joins and leaves of keys, in place of those of single members.

The rule: a key joins with its first member, and leaves `grace_s` after its last one, unless a
member with that key is back by then. A member whose key changes leaves under the old key, and joins
under the new one. With `grace_s=5`, and Ann as the key of both tabs:

    0 s   tab 1 joins     joined: tab 1
    1 s   tab 1 leaves    nothing yet: the leave is delayed until 6 s
    2 s   tab 2 joins     updated: tab 2; superseded: tab 1, whose delayed leave is dropped
    3 s   tab 2 leaves    nothing yet
    8 s                   left: tab 2

The *roster* (`_ListedMembers`) holds the members that the application has been shown. `GraceReader`
passes each `Change` of the plain watch to `apply`, and returns what `report` makes of it. `expire`
returns the delayed leaves when they are due.

Long work is a generator that yields after each *slice* of 1,000 members, so that other tasks can
run. `yield from self._step()` counts one member, and yields if that ends a slice.
"""

from collections import OrderedDict
from collections.abc import Callable, Generator, Hashable, Iterable
from heapq import merge
from math import inf
from typing import NamedTuple

from crdtpubsub._api.types import Member
from crdtpubsub._api.watch import SLICE, Change, Snapshot, WatchReader
from crdtpubsub._crdt.owner import Listing
from crdtpubsub._runtime.clients.watchers import Cause, WatchFeed
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.system import monotonic
from crdtpubsub.names import NodeId

type SlicedWork[T] = Generator[None, None, T]
"""Work that yields after each slice, and returns its result."""

_Place = tuple[NodeId, str, str]
"""The node, channel and id of a member, which is also the order of a `Snapshot`."""

_Identity = tuple[str, Hashable]
"""A channel and a key."""

_Slot = tuple[_Place, _Identity]
"""One entry of the roster. A member whose key has changed has two while the old key is delayed."""


def _place(member: Member) -> _Place:
    return member.node, member.channel, member.id


class _DelayedLeave(NamedTuple):
    due_at: float
    cause: Cause
    member: Member


class _ListedMembers:
    """The members that a reader lists: those that are present, and those whose leave is delayed.

    An *identity* is a key in one channel, such as Ann in "room". A *slot* is one member under one
    identity, such as her tab 1. A leave is delayed only for the last slot of an identity. Any other
    member that leaves is removed at once, and reported as *superseded*.
    """

    def __init__(self, key: Callable[[Member], Hashable], *, delays_leaves: bool) -> None:
        self._key = key
        self._delays_leaves = delays_leaves
        self._members: dict[_Slot, Member] = {}  # all entries, present or delayed
        self._present: dict[_Place, _Slot] = {}  # the current slot of each member that has not left
        self._slots: dict[_Identity, dict[_Slot, None]] = {}  # ordered sets, the newest slot last
        self._delayed: OrderedDict[_Slot, _DelayedLeave] = OrderedDict()  # the earliest first
        # The slots and identities that have changed, as they were at the last report.
        self._before: dict[_Slot, Member | None] = {}  # None: the slot is new
        self._was_listed: dict[_Identity, bool] = {}  # whether the identity had any slot
        self._steps = 0

    @property
    def due_at(self) -> float:
        """The time of the earliest delayed leave."""
        return next(iter(self._delayed.values())).due_at if self._delayed else inf

    def apply(self, change: Change, due_at: float) -> SlicedWork[None]:
        """Record a change for the next `report`, and delay its leaves until `due_at`."""
        for member in (*change.joined, *change.updated):
            slot = self._slot(member)
            place, _ = slot
            old = self._present.get(place, slot)
            if old != slot:  # its key has changed
                self._leave(old, _DelayedLeave(due_at, change.cause, self._members[old]))
            self._add(slot, member)
            yield from self._step()
        for member in change.left:
            if (present := self._present.pop(_place(member), None)) is not None:
                self._leave(present, _DelayedLeave(due_at, change.cause, member))
            yield from self._step()

    def report(self, cause: Cause) -> SlicedWork[Change | None]:
        """Return what differs since the last report."""
        joined: list[Member] = []
        updated: list[Member] = []
        gone: list[tuple[_Identity, Member]] = []
        reported: set[_Identity] = set()  # the identities that this report mentions already
        # First the changed slots that are listed. Collect the others in `gone`.
        for slot, old in self._before.items():
            _, identity = slot
            if (member := self._members.get(slot)) is None:
                if old is not None:
                    gone.append((identity, old))
            # `Member.ref` changes with each join and update. If it is equal, the member's node was
            # only down and is back, and there is nothing to report.
            elif old is None or old.ref != member.ref:
                is_known = self._was_listed[identity] or identity in reported
                (updated if is_known else joined).append(member)
                reported.add(identity)
            yield from self._step()
        # Then the members that are gone. If a whole identity is gone, one of its members has left.
        # All other members are superseded.
        left: list[Member] = []
        superseded: list[Member] = []
        for identity, member in gone:
            slots = self._slots.get(identity)
            (superseded if slots or identity in reported else left).append(member)
            # An application that keeps one member for each key may have kept this one. Report the
            # newest remaining member as updated, so that the application can replace it.
            if slots and identity not in reported:
                updated.append(self._members[next(reversed(slots))])
            reported.add(identity)
            yield from self._step()
        self._before, self._was_listed = {}, {}
        if not (joined or updated or gone):
            return None
        return Change(tuple(joined), tuple(left), tuple(updated), cause, tuple(superseded))

    def expire(self, now: float) -> SlicedWork[Change]:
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

    def restarted(
        self, members: tuple[Member, ...], now: float, due_at: float
    ) -> SlicedWork[tuple[_ListedMembers, Snapshot]]:
        """Return a new roster and its snapshot, for a watch that starts or has lost changes.

        It has `members`, who are present, and the entries of this roster whose leave is not yet
        due. An interrupt may have left this roster half changed, so `_present` and `_slots` of this
        roster are not used.
        """
        new = _ListedMembers(self._key, delays_leaves=self._delays_leaves)
        for member in members:
            slot = self._slot(member)
            place, _ = slot
            new._present[place] = slot
            new._put(slot, member)
            yield from self._step()
        if not self._delays_leaves:
            return new, Snapshot(members)
        for slot, leave in self._delayed.items():
            if leave.due_at > now:
                new._keep(slot, self._members[slot], leave)
            yield from self._step()
        # A member that was present and is missing from `members` has left during the lost changes.
        # Its grace period starts here. The real cause is unknown, so it gets `OP`, a plain leave.
        for slot, member in self._members.items():
            if slot not in self._delayed:
                new._keep(slot, member, _DelayedLeave(due_at, Cause.OP, member))
            yield from self._step()
        # A snapshot is sorted, as `members` is. Sort the delayed members a slice at a time, and
        # merge these runs into `members`.
        slots = [*new._delayed]
        runs = []
        for at in range(0, len(slots), SLICE):
            runs.append(sorted([new._members[slot] for slot in slots[at : at + SLICE]], key=_place))
            yield
        listed: list[Member] = []
        for member in merge(members, *runs, key=_place):
            listed.append(member)
            yield from self._step()
        return new, Snapshot(tuple(listed))

    def _slot(self, member: Member) -> _Slot:
        return _place(member), (member.channel, self._key(member))

    def _add(self, slot: _Slot, member: Member) -> None:
        """List a member that has joined or was updated, and cancel a delayed leave of its key."""
        place, identity = slot
        slots = self._slots.get(identity)
        self._was_listed.setdefault(identity, slots is not None)
        # A slot with a delayed leave is the only slot of its identity, so check just the newest.
        # `_before` keeps the member that `_drop` returns, unless it has an earlier value.
        if slots and (other := next(reversed(slots))) in self._delayed:
            self._before.setdefault(other, self._drop(other))
        self._before.setdefault(slot, self._drop(slot))  # so that `_put` makes it the newest slot
        self._put(slot, member)
        self._present[place] = slot

    def _leave(self, slot: _Slot, leave: _DelayedLeave) -> None:
        """Delay the leave of an identity's last member; remove any other member at once."""
        _, identity = slot
        if self._delays_leaves and len(self._slots[identity]) == 1:
            self._delayed[slot] = leave
        else:
            self._was_listed.setdefault(identity, True)
            self._before.setdefault(slot, leave.member)
            self._drop(slot)

    def _keep(self, slot: _Slot, member: Member, leave: _DelayedLeave) -> None:
        """List a member with a delayed leave, unless its identity is listed already."""
        _, identity = slot
        if identity not in self._slots:
            self._put(slot, member)
            self._delayed[slot] = leave

    def _put(self, slot: _Slot, member: Member) -> None:
        _, identity = slot
        self._members[slot] = member
        self._slots.setdefault(identity, {})[slot] = None

    def _drop(self, slot: _Slot) -> Member | None:
        """Remove a slot and its delayed leave; return its member, if it had one."""
        self._delayed.pop(slot, None)  # first: `restarted` needs a member for each delayed leave
        if (member := self._members.pop(slot, None)) is not None:
            _, identity = slot
            slots = self._slots[identity]
            del slots[slot]
            if not slots:
                del self._slots[identity]
        return member

    def _step(self) -> Iterable[None]:
        """Count the work on one member; return one item to yield if that ends a slice."""
        self._steps += 1
        return () if self._steps % SLICE else (None,)


class GraceReader(WatchReader):
    """A `WatchReader` that follows keys, and delays their leaves by `grace_s`.

    A member that rejoins cancels its delayed leave, however briefly it stays. So the roster gets
    each change singly, even with an interval. A slow reader may still have such a rejoin in its
    *feed*, the queue of unread changes. So a leave is reported only if the feed was read at or
    after the time of that leave.

    The base class provides:

        _changes    the changes that were taken from the feed, and are not converted yet
        _read_at    the time of the last read of the feed
        _next_at    the earliest time for the next read, one interval later
        _begin      returns the generator that builds the next item, or None if there is none
        _change     converts one entry of `_changes` to a `Change`
        _snapshot   builds a `Snapshot`: at the first read, and after the feed has lost changes
        ended       whether the watch or its node is closed, and no change is left to read
    """

    def __init__(
        self,
        runtime: Runtime,
        feed: WatchFeed,
        interval_s: float,
        grace_s: float,
        key: Callable[[Member], Hashable],
    ) -> None:
        super().__init__(runtime, feed, interval_s)
        self.roster = _ListedMembers(key, delays_leaves=grace_s > 0)
        self._grace_s = grace_s
        self._due_at = inf  # of the roster, for threads that do not hold the reader's lock

    @property
    def ready(self) -> bool:
        """Whether there are changes to read, or leaves to report."""
        return super().ready or self.wake_at <= monotonic()

    @property
    def wake_at(self) -> float:
        """The time of the next change or delayed leave, but not before the interval ends."""
        if self._overdue:
            return self._due_at
        return min(super().wake_at, max(self._due_at, self._next_at))

    @property
    def _overdue(self) -> bool:
        """Whether a delayed leave can be reported: it was due at the last read of the feed.

        `feed.registered` is False while a snapshot is needed, and that snapshot must come first.
        """
        return self._due_at <= self._read_at and self.feed.registered

    def has_converted_all(self, before: float) -> bool:
        """Return whether the changes and delayed leaves before that time are reported."""
        return super().has_converted_all(before) and not self._overdue

    def _begin(self) -> SlicedWork[Snapshot | Change | None] | None:
        if self._changes:
            return self._then_schedule(self._apply())
        if self._overdue and not self.ended:
            return self._then_schedule(self.roster.expire(self._read_at))
        return super()._begin()

    def _apply(self) -> SlicedWork[Change | None]:
        """Apply the next change; with an interval, all leading changes that have its cause."""
        changes = self._changes
        cause = self._changes[0].cause
        due_at = monotonic() + self._grace_s
        while True:
            if (change := (yield from self._change(changes.popleft()))) is not None:
                yield from self.roster.apply(change, due_at)
            if not (self._interval_s and changes and changes[0].cause is cause):
                return (yield from self.roster.report(cause))

    def _snapshot(self, listings: list[tuple[NodeId, Listing]]) -> SlicedWork[Snapshot]:
        members = (yield from super()._snapshot(listings)).members
        due_at = monotonic() + self._grace_s
        self.roster, snapshot = yield from self.roster.restarted(members, self._read_at, due_at)
        self._schedule()
        return snapshot

    def _then_schedule[T](self, work: SlicedWork[T]) -> SlicedWork[T]:
        item = yield from work
        self._schedule()
        return item

    def _schedule(self) -> None:
        """Copy the time of the roster's earliest leave to `_due_at`."""
        before, self._due_at = self._due_at, self.roster.due_at
        if self._due_at < before:
            # Other tasks or threads that read this watch may wait until a later time, or forever.
            self.feed.bell.ring()
