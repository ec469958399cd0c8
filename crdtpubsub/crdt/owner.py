"""What a set holds of one life, and what can be said about that life alone.

Only `memberset` writes here: it also keeps the index over all owners, and the two must agree.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from crdtpubsub.crdt.delta import PATTERN, PLAIN, UNLISTED, Delta, Extra, MemberRow
from crdtpubsub.crdt.intervals import EMPTY, Ranges, contains, count, intersection
from crdtpubsub.crdt.patterns import Patterns
from crdtpubsub.crdt.seq_index import SeqIndex
from crdtpubsub.names import DECLARATION, NodeId

__all__ = ["NO_CLIENTS", "NO_GROUPS", "Clients", "Groups", "Listing", "Owner"]

Clients = dict[str, int]
"""client id -> birth. A dict of str and int is invisible to the garbage collector."""

NO_CLIENTS: Final[Clients] = {}
"""Read it where a channel is not there; never write to it."""

Groups = dict[str, str]
"""client id -> queue group, of those clients that are in one."""

NO_GROUPS: Final[Groups] = {}
"""The same."""


class Listing:
    """Every live membership of one owner at a moment, or those in some channels.

    Made under the lock by copying tables at the speed of C (50,000 of them in a millisecond or
    two); its rows, which cost ten times as much, are built by who reads them, where nobody waits.
    """

    __slots__ = ("_channels", "_extras")

    def __init__(self, channels: Mapping[str, Clients], extras: Mapping[int, Extra]) -> None:
        """Of these tables, which must not change any more."""
        self._channels = channels
        self._extras = extras

    def __len__(self) -> int:
        return sum([len(c) - (DECLARATION in c) for c in self._channels.values()])

    def __iter__(self) -> Iterator[MemberRow]:
        """Its rows, by channel and client id; declarations are left out."""
        extras = self._extras
        for channel in sorted(self._channels):
            clients = self._channels[channel]
            for client in sorted(clients):
                if client != DECLARATION:
                    seq = clients[client]
                    yield channel, client, seq, extras.get(seq, PLAIN)

    @property
    def channels(self) -> Mapping[str, Clients]:
        """The tables themselves."""
        return self._channels

    def of(self, channel: str) -> Listing:
        """The same for one channel. O(1)."""
        clients = self._channels.get(channel)
        return Listing({} if clients is None else {channel: clients}, self._extras)


class Owner:
    """What is known of one life: what it joined (live), and which of its births were seen."""

    __slots__ = ("channels", "extras", "grouped", "node", "patterns", "seen", "seqs", "unlisted")

    def __init__(self, node: NodeId, patterns: Patterns) -> None:
        self.node = node
        self.patterns = patterns  # of all owners
        self.seen: Ranges = EMPTY
        self.channels: dict[str, Clients] = {}
        self.extras: dict[int, Extra] = {}
        # Derived from the three above; MemberSet._rebuild can make them anew.
        self.seqs = SeqIndex()
        self.grouped: dict[str, Groups] = {}  # by channel; nothing for one without queue groups
        self.unlisted: dict[str, dict[str, bytes]] = {}  # by channel: client id -> HIDDEN, PATTERN

    def put_extra(self, channel: str, client: str, seq: int, extra: Extra) -> None:
        """That membership has this extra from now on."""
        self.extras[seq] = extra
        self._group(channel, client, extra[1])
        if self.unlisted or extra[2] in UNLISTED:
            self._mark(channel, client, extra[2])

    def drop_extra(self, channel: str, client: str, seq: int) -> None:
        """It is gone; unless a newer one of that client is there, so is its place in a group."""
        extra = self.extras.pop(seq, PLAIN)
        if extra[1] and client not in self.channels.get(channel, NO_CLIENTS):
            self._group(channel, client, "")
        if extra[2] in UNLISTED and client not in self.channels.get(channel, NO_CLIENTS):
            self._mark(channel, client, b"")

    def _group(self, channel: str, client: str, group: str) -> None:
        if group:
            self.grouped.setdefault(channel, {})[client] = group
        elif (groups := self.grouped.get(channel)) is not None:
            groups.pop(client, None)
            if not groups:
                del self.grouped[channel]

    def _mark(self, channel: str, client: str, mark: bytes) -> None:
        """Note whether that member is listed; `mark`: its metadata, or nothing if it has left."""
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
        """The channels with a declaration or a member that is listed. A live view, mostly."""
        if not self.unlisted:
            return self.channels.keys()
        hidden = {c for c, some in self.unlisted.items() if len(some) == len(self.channels[c])}
        return self.channels.keys() - hidden

    def derive(self, seqs: SeqIndex) -> None:
        """`seqs` is made anew; the groups and marks are to be."""
        self.seqs, self.grouped, self.unlisted = seqs, {}, {}
        for seq, extra in self.extras.items():
            if (extra[1] or extra[2] in UNLISTED) and (key := seqs.get(seq)) is not None:
                self._group(*key, extra[1])
                self._mark(*key, extra[2])

    def listing(self, channel: str | None = None, prefix: str = "") -> Listing:
        """Its memberships at this moment: all, or those of one channel or of a prefix."""
        if channel is not None:
            clients = self.channels.get(channel, NO_CLIENTS).copy()
            few = {b: self.extras[b] for b in self.extras.keys() & clients.values()}
            return Listing({channel: clients} if clients else {}, few)
        held = self.channels.items()
        channels = {name: c.copy() for name, c in held if name.startswith(prefix)}
        return Listing(channels, self.extras.copy())

    def delta(self, ranges: Ranges) -> Delta:
        """What is known here about those of `ranges` that were seen."""
        said = intersection(ranges, self.seen)
        entries = self.seqs.entries(said)
        extras: dict[int, Extra] = {}
        if held := self.extras:
            for clients in entries.values():
                extras.update([(b, held[b]) for b in clients.values() if b in held])
        return Delta(self.node, said, entries, extras)

    def live(self, ranges: Ranges) -> tuple[Ranges, dict[int, int]]:
        """The same without bodies: the runs seen, and birth -> version of what is live in them."""
        said = intersection(ranges, self.seen)
        extras = self.extras
        return said, {b: extras.get(b, PLAIN)[0] for b in self.seqs.within(said)}

    def prefix(self, ranges: Ranges, live_max: int) -> Ranges:
        """As much of `ranges`, from the lowest on, as holds at most `live_max` live births."""
        if count(ranges) <= live_max:
            return ranges
        for number, seq in enumerate(self.seqs.within(ranges)):
            if number == live_max:
                return intersection(ranges, (1, seq))
        return ranges

    def check(self) -> None:
        """Assert that the derived fields are what their recomputation gives."""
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
