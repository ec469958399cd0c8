"""`Owner`: the part of a member set that belongs to one node.

Only a `MemberSet` changes an `Owner`, because the set's index over all owners must stay consistent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from crdtpubsub.crdt.delta import PATTERN, PLAIN, UNLISTED, Delta, Extra, MemberRow
from crdtpubsub.crdt.intervals import EMPTY, Ranges, contains, count, intersection
from crdtpubsub.crdt.patterns import Patterns
from crdtpubsub.crdt.seq_index import SeqIndex
from crdtpubsub.names import DECLARATION, NodeId

Clients = dict[str, int]
"""Client id -> seq. The garbage collector does not track a dict of str and int."""

NO_CLIENTS: Final[Clients] = {}
"""The shared default for a missing channel. Never modify it."""

Groups = dict[str, str]
"""Client id -> queue group, for the clients that have a group."""

NO_GROUPS: Final[Groups] = {}
"""The shared default for a channel without queue groups. Never modify it."""


class Listing:
    """A snapshot of one owner's live memberships, in all channels or in some.

    Under the lock only dicts are copied (50,000 in 1 to 2 ms). Building the rows costs ten times as
    much, so the reader does that outside the lock.
    """

    __slots__ = ("_extras", "channels")

    def __init__(self, channels: Mapping[str, Clients], extras: Mapping[int, Extra]) -> None:
        """Wrap the tables, which must not change afterwards."""
        self.channels = channels  # channel -> client id -> seq, declarations included
        self._extras = extras

    def __len__(self) -> int:
        return sum([len(c) - (DECLARATION in c) for c in self.channels.values()])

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


class Owner:
    """One node's live memberships and seen seqs."""

    __slots__ = (
        "channels",
        "extras",
        "grouped",
        "grouped_channels",
        "node",
        "patterns",
        "seen",
        "seqs",
        "unlisted",
    )

    def __init__(self, node: NodeId, patterns: Patterns, grouped_channels: dict[str, int]) -> None:
        self.node = node
        self.patterns = patterns  # shared by all owners
        self.grouped_channels = grouped_channels  # likewise: channel -> owners with queue groups
        self.seen: Ranges = EMPTY
        self.channels: dict[str, Clients] = {}
        self.extras: dict[int, Extra] = {}
        # Derived from the three fields above; `MemberSet._rebuild` recomputes them.
        self.seqs = SeqIndex()
        self.grouped: dict[str, Groups] = {}  # by channel; only channels with queue groups
        # By channel: client id -> INVISIBLE, PATTERN.
        self.unlisted: dict[str, dict[str, bytes]] = {}

    def put_extra(self, channel: str, client: str, seq: int, extra: Extra) -> None:
        self.extras[seq] = extra
        self._set_group(channel, client, extra[1])
        if self.unlisted or extra[2] in UNLISTED:
            self._set_mark(channel, client, extra[2])

    def drop_extra(self, channel: str, client: str, seq: int) -> None:
        """Drop the extra of a removed membership. A client that rejoined keeps group and mark."""
        extra = self.extras.pop(seq, PLAIN)
        if extra[1] and client not in self.channels.get(channel, NO_CLIENTS):
            self._set_group(channel, client, "")
        if extra[2] in UNLISTED and client not in self.channels.get(channel, NO_CLIENTS):
            self._set_mark(channel, client, b"")

    def _set_group(self, channel: str, client: str, group: str) -> None:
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

    def _set_mark(self, channel: str, client: str, mark: bytes) -> None:
        """Record whether the member is listed. `mark` is its metadata, or empty if it left."""
        marks = self.unlisted.get(channel, {})
        before = marks.pop(client, b"")
        if mark in UNLISTED:
            marks[client] = mark
            self.unlisted[channel] = marks
        elif not marks:
            self.unlisted.pop(channel, None)
        if PATTERN in (before, mark):
            self.patterns.touch(channel)

    def names(self) -> Collection[str]:
        """Return the channels with a declaration or a listed member. May be a live view."""
        if not self.unlisted:
            return self.channels.keys()
        unlisted = {c for c, marks in self.unlisted.items() if len(marks) == len(self.channels[c])}
        return self.channels.keys() - unlisted

    def derive(self, seqs: SeqIndex) -> None:
        """Install the rebuilt index `seqs`, and recompute the groups and marks."""
        for channel in [*self.grouped]:
            self.drop_groups(channel)
        self.seqs, self.unlisted = seqs, {}
        for seq, extra in self.extras.items():
            if (extra[1] or extra[2] in UNLISTED) and (key := seqs.get(seq)) is not None:
                self._set_group(*key, extra[1])
                self._set_mark(*key, extra[2])

    def listing(self, channel: str | None = None, prefix: str = "") -> Listing:
        """Return a snapshot of the memberships: all, or by channel or prefix."""
        if channel is not None:
            clients = self.channels.get(channel, NO_CLIENTS).copy()
            extras = {b: self.extras[b] for b in self.extras.keys() & clients.values()}
            return Listing({channel: clients} if clients else {}, extras)
        stored = self.channels.items()
        channels = {name: c.copy() for name, c in stored if name.startswith(prefix)}
        return Listing(channels, self.extras.copy())

    def delta(self, ranges: Ranges) -> Delta:
        """Return the delta for the seen part of `ranges`."""
        seen = intersection(ranges, self.seen)
        entries = self.seqs.entries(seen)
        extras: dict[int, Extra] = {}
        if stored := self.extras:
            for clients in entries.values():
                extras.update([(b, stored[b]) for b in clients.values() if b in stored])
        return Delta(self.node, seen, entries, extras)

    def live(self, ranges: Ranges) -> tuple[Ranges, dict[int, int]]:
        """Return the seen part of `ranges`, and seq -> version of the live entries in it."""
        seen = intersection(ranges, self.seen)
        extras = self.extras
        return seen, {b: extras.get(b, PLAIN)[0] for b in self.seqs.within(seen)}

    def prefix(self, ranges: Ranges, live_max: int) -> Ranges:
        """Return the longest prefix of `ranges` that has at most `live_max` live seqs."""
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
                fresh.put(seq, (channel, client), self.extras.get(seq, PLAIN)[0])
        assert fresh.sum == self.seqs.sum, f"sum of {self.node} differs from its recomputation"
        assert len(fresh) == len(self.seqs), f"count of {self.node} differs"
        assert all(self.seqs.get(b) for b in self.extras), "extra of something removed"
        grouped: dict[str, Groups] = {}
        unlisted: dict[str, dict[str, bytes]] = {}
        for seq, (_, group, meta) in self.extras.items():
            if (key := self.seqs.get(seq)) is None:
                continue
            if group:
                grouped.setdefault(key[0], {})[key[1]] = group
            if meta in UNLISTED:
                unlisted.setdefault(key[0], {})[key[1]] = meta
        assert unlisted == self.unlisted, f"members of {self.node} that are not listed differ"
        assert grouped == self.grouped, f"queue groups of {self.node} differ"
