"""`Owner`: the part of a member set that belongs to one node.

A seq is the sequence number of a join. An *extra* is the version, queue group and metadata of a
membership. An *unlisted* member gets messages but is in no list: it is invisible, or has a pattern.
Its metadata says which: `INVISIBLE` or `PATTERN`, together `UNLISTED`. A *declaration* is the entry
with the client id `DECLARATION`, by which `add_channel` keeps a channel that has no members.

Only a `MemberSet` changes an `Owner`, because the set's index over all owners must stay consistent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from crdtpubsub._crdt.delta import PATTERN, PLAIN, UNLISTED, VERSION, Delta, Extra, MemberRow
from crdtpubsub._crdt.intervals import (
    EMPTY,
    AnyRanges,
    Ranges,
    contains,
    count,
    intersection,
    union_in_place,
)
from crdtpubsub._crdt.patterns import Patterns
from crdtpubsub._crdt.prefixes import PrefixIndex
from crdtpubsub._crdt.seq_index import SeqIndex
from crdtpubsub.names import DECLARATION, NodeId

Clients = dict[str, int]
"""Client id -> seq. The garbage collector does not track a dict of str and int."""

NO_CLIENTS: Final[Clients] = {}
"""The shared default for a missing channel. Never modify it."""

Groups = dict[str, str]
"""Client id -> queue group, for the clients that have a group."""

NO_GROUPS: Final[Groups] = {}
"""The shared default for a channel without queue groups. Never modify it."""

_COPIES_PER_LOOKUP: Final = 10
"""`dict.copy` handles about this many items in the time that a comprehension needs for one."""


class Listing:
    """A snapshot of one owner's live memberships, in all channels or in some.

    Under the lock only dicts are copied (50,000 in 1 to 2 ms). Building the rows costs ten times as
    much, so the reader does that outside the lock.
    """

    __slots__ = ("_extras", "_prefixes", "channels")

    def __init__(self, channels: Mapping[str, Clients], extras: Mapping[int, Extra]) -> None:
        """Wrap the tables, which must not change afterwards."""
        self.channels = channels  # channel -> client id -> seq, declarations included
        self._extras = extras
        self._prefixes: PrefixIndex | None = None

    def __len__(self) -> int:
        total = 0
        for clients in self.channels.values():
            total += len(clients)
            if DECLARATION in clients:
                total -= 1
        return total

    def __iter__(self) -> Iterator[MemberRow]:
        """Yield the rows, sorted by channel and client id, without declarations."""
        extras = self._extras
        for channel in sorted(self.channels):
            clients = self.channels[channel]
            for client in sorted(clients):
                if client != DECLARATION:
                    seq = clients[client]
                    yield channel, client, seq, extras.get(seq, PLAIN)

    def of(self, channel: str) -> Listing:
        """Return the listing of one channel. O(1)."""
        clients = self.channels.get(channel)
        return Listing({} if clients is None else {channel: clients}, self._extras)

    def under(self, prefix: str) -> Listing:
        """Return the listing of the channels with a prefix. The first call sorts all names."""
        if self._prefixes is None:
            self._prefixes = PrefixIndex(self.channels)
        names = self._prefixes.find(prefix)
        return Listing({name: self.channels[name] for name in names}, self._extras)


class Owner:
    """One node's live memberships and seen seqs."""

    __slots__ = (
        "channels",
        "extras",
        "grouped",
        "grouped_channels",
        "node",
        "patterns",
        "prefixes",
        "seen",
        "seqs",
        "unlisted",
    )

    def __init__(self, node: NodeId, patterns: Patterns, grouped_channels: dict[str, int]) -> None:
        self.node = node
        # All owners of a member set share these two.
        self.patterns = patterns  # finds the patterns that match a channel
        self.grouped_channels = grouped_channels  # channel -> how many owners have groups there

        self.seen: AnyRanges = EMPTY  # the seqs whose joins have arrived; others may still come
        self.channels: dict[str, Clients] = {}  # the live members: seen, and not removed
        self.extras: dict[int, Extra] = {}  # by seq; `PLAIN` is omitted
        self.prefixes = PrefixIndex(self.channels)

        # Derived from `seen`, `channels` and `extras`; `MemberSet._rebuild` recomputes them.
        self.seqs = SeqIndex()  # seq -> (channel, client id), with a checksum
        self.grouped: dict[str, Groups] = {}  # by channel; only channels with queue groups
        # Channel -> client id -> `INVISIBLE` or `PATTERN`.
        self.unlisted: dict[str, dict[str, bytes]] = {}

    def see_in_place(self, ranges: Ranges) -> bool:
        """Add `ranges` to `seen`, which becomes a list; return whether any seq was new.

        Without admission limits, shuffled deltas leave a range for every fourth delta. A new tuple
        for each merge would take quadratic time.
        """
        if not isinstance(self.seen, list):
            self.seen = list(self.seen)
        return union_in_place(self.seen, ranges)

    def put_extra(self, channel: str, client: str, seq: int, extra: Extra) -> None:
        """Store the extra of a new or updated membership, and update `grouped` and `unlisted`."""
        _, group, meta = extra
        self.extras[seq] = extra
        self._set_group(channel, client, group)
        if self.unlisted or meta in UNLISTED:  # otherwise there is nothing to add or to remove
            self._set_unlisted(channel, client, meta)

    def drop_extra(self, channel: str, client: str, seq: int) -> None:
        """Drop the extra of a removed membership, and its client from `grouped` and `unlisted`."""
        _, group, meta = self.extras.pop(seq, PLAIN)
        if client in self.channels.get(channel, NO_CLIENTS):
            return  # the client has joined again, and both tables describe its new membership
        if group:
            self._set_group(channel, client, "")
        if meta in UNLISTED:
            self._set_unlisted(channel, client, b"")

    def _set_group(self, channel: str, client: str, group: str) -> None:
        """Record the queue group of a member; `group` is empty if it has none, or has left."""
        if group:
            if channel not in self.grouped:
                self.grouped_channels[channel] = self.grouped_channels.get(channel, 0) + 1
            self.grouped.setdefault(channel, {})[client] = group
        elif (groups := self.grouped.get(channel)) is not None:
            groups.pop(client, None)
            if not groups:
                self.drop_groups(channel)

    def drop_groups(self, channel: str) -> None:
        if self.grouped.pop(channel, None) is not None:
            self.grouped_channels[channel] -= 1
            if not self.grouped_channels[channel]:
                del self.grouped_channels[channel]

    def _set_unlisted(self, channel: str, client: str, meta: bytes) -> None:
        """Record whether a member is unlisted. `meta` is its metadata, or empty if it has left."""
        unlisted = self.unlisted.get(channel, {})
        old_meta = unlisted.pop(client, b"")
        if meta in UNLISTED:
            unlisted[client] = meta
            self.unlisted[channel] = unlisted
        elif not unlisted:
            self.unlisted.pop(channel, None)
        if PATTERN in (old_meta, meta):
            self.patterns.touch(channel)  # here `channel` is a pattern, whose subscribers changed

    def has_name(self, channel: str) -> bool:
        """Return whether `channel` has a declaration or a listed member."""
        return len(self.channels.get(channel, ())) > len(self.unlisted.get(channel, ()))

    def names(self, prefix: str = "") -> Collection[str]:
        """Return the channels with a declaration or a listed member. May be a live view."""
        if prefix:
            names = self.prefixes.find(prefix)
            return [x for x in names if x not in self.unlisted or self.has_name(x)]
        if not self.unlisted:
            return self.channels.keys()
        only_unlisted = {
            channel
            for channel, unlisted in self.unlisted.items()
            if len(unlisted) == len(self.channels[channel])
        }
        return self.channels.keys() - only_unlisted

    def derive(self, seqs: SeqIndex) -> None:
        """Install the rebuilt index `seqs`, and recompute `grouped` and `unlisted`."""
        for channel in [*self.grouped]:
            self.drop_groups(channel)
        self.seqs = seqs
        self.unlisted = {}
        for seq, (_, group, meta) in self.extras.items():
            if not group and meta not in UNLISTED:
                continue
            if (key := seqs.get(seq)) is not None:
                channel, client = key
                self._set_group(channel, client, group)
                self._set_unlisted(channel, client, meta)

    def listing(self, channel: str | None = None, prefix: str = "") -> Listing:
        if channel is not None:
            clients = self.channels.get(channel, NO_CLIENTS).copy()
            extras = {seq: self.extras[seq] for seq in self.extras.keys() & clients.values()}
            return Listing({channel: clients} if clients else {}, extras)
        names = self.prefixes.find(prefix) if prefix else self.channels
        channels = {name: self.channels[name].copy() for name in names}
        if not prefix or _COPIES_PER_LOOKUP * sum(map(len, channels.values())) > len(self.extras):
            return Listing(channels, self.extras.copy())
        seqs = [seq for clients in channels.values() for seq in clients.values()]
        return Listing(channels, {seq: self.extras[seq] for seq in self.extras.keys() & seqs})

    def delta(self, ranges: Ranges) -> Delta:
        seen = intersection(ranges, self.seen)
        entries = self.seqs.entries(seen)
        extras: dict[int, Extra] = {}
        if stored := self.extras:
            for clients in entries.values():
                extras.update([(seq, stored[seq]) for seq in clients.values() if seq in stored])
        return Delta(self.node, seen, entries, extras)

    def live(self, ranges: Ranges) -> tuple[Ranges, dict[int, int]]:
        seen = intersection(ranges, self.seen)
        extras = self.extras
        return seen, {seq: extras.get(seq, PLAIN)[VERSION] for seq in self.seqs.within(seen)}

    def prefix(self, ranges: Ranges, live_max: int) -> Ranges:
        if count(ranges) <= live_max:
            return ranges
        for number, seq in enumerate(self.seqs.within(ranges)):
            if number == live_max:
                return intersection(ranges, (1, seq))
        return ranges

    def check(self) -> None:
        """Assert that the derived fields equal their recomputation."""
        fresh = SeqIndex()
        for channel, clients in self.channels.items():
            assert clients, f"empty channel {channel!r} kept for {self.node}"
            for client, seq in clients.items():
                assert contains(self.seen, seq), f"live but unseen: {self.node}:{seq}"
                assert self.seqs.get(seq) == (channel, client), "reverse index differs"
                fresh.put(seq, (channel, client), self.extras.get(seq, PLAIN)[VERSION])
        assert fresh.sum == self.seqs.sum, f"sum of {self.node} differs from its recomputation"
        assert len(fresh) == len(self.seqs), f"count of {self.node} differs"
        assert all(self.seqs.get(seq) for seq in self.extras), "extra of something removed"
        grouped: dict[str, Groups] = {}
        unlisted: dict[str, dict[str, bytes]] = {}
        for seq, (_, group, meta) in self.extras.items():
            if (key := self.seqs.get(seq)) is None:
                continue
            channel, client = key
            if group:
                grouped.setdefault(channel, {})[client] = group
            if meta in UNLISTED:
                unlisted.setdefault(channel, {})[client] = meta
        assert unlisted == self.unlisted, f"members of {self.node} that are not listed differ"
        assert grouped == self.grouped, f"queue groups of {self.node} differ"
