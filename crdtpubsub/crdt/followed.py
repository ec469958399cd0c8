"""Members of single channels on other nodes, where a node does not hold all members.

The owner of a followed channel tells which of its joins are live *in that channel*. So what was
seen is kept for each channel by itself, and not for the owner as a whole.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from operator import mul

from crdtpubsub.crdt.admission import admissible
from crdtpubsub.crdt.delta import PLAIN, Change, Delta, Extra
from crdtpubsub.crdt.intervals import EMPTY, Ranges, contains, top, union
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.crdt.owner import NO_CLIENTS, Listing, Owner
from crdtpubsub.names import NodeId

__all__ = ["Followed", "ShardedMembers", "narrowed", "parts_of", "tally_of"]

_U64 = (1 << 64) - 1


def tally_of(held: Owner, channel: str, below: int | None = None) -> tuple[int, int]:
    """Return how many members an owner has in a channel, and a checksum of their versions.

    Of those who joined before `below`, or all. Squares: with plain numbers 1 and 4 would have the
    sum of 2 and 3. A millisecond for 20,000.
    """
    seqs: Collection[int] = held.channels.get(channel, NO_CLIENTS).values()
    if below is not None:
        seqs = [seq for seq in seqs if seq < below]
    total = sum(map(mul, seqs, seqs))
    if held.extras:
        total += sum([seq * held.extras[seq][0] for seq in held.extras.keys() & seqs])
    return len(seqs), total & _U64


def parts_of(
    held: Owner, channel: str, first: int, beyond: int, size: int
) -> Iterator[tuple[Delta, bool]]:
    """Yield the members who joined from `first` to `beyond`, as they are now; at least one part.

    Each has at most `size` of them, and tells whether more follow. The owner may change in between:
    what it tells of that holds, whichever comes first.
    """
    clients = held.channels.get(channel, NO_CLIENTS)
    members = sorted([(seq, client) for client, seq in clients.items() if seq >= first])
    extras = {b: held.extras[b] for b in held.extras.keys() & clients.values()}
    rows, left = iter(members), len(members)
    while True:
        part = list(islice(rows, size))
        left -= len(part)
        end = part[-1][0] + 1 if left else beyond
        entries = {channel: {client: seq for seq, client in part}} if part else {}
        some = {seq: extras[seq] for seq, _ in part if seq in extras}
        yield Delta(held.node, (first, end) if first < end else EMPTY, entries, some), left > 0
        if not left:
            return
        first = end


def narrowed(delta: Delta, channel: str, ranges: Ranges) -> Delta:
    """Return what `delta` says of one channel, for more births of which none is live there."""
    clients = delta.entries.get(channel)
    if not clients:
        return Delta(delta.owner, ranges, {})
    extras = {seq: delta.extras[seq] for seq in delta.extras.keys() & clients.values()}
    return Delta(delta.owner, ranges, {channel: clients}, extras)


class Followed(MemberSet):
    """The members of followed channels, by their owners. Only owners tell of their members."""

    def __init__(self, me: NodeId) -> None:
        super().__init__(me)
        self._known: dict[str, dict[NodeId, Ranges]] = {}
        self._ended: list[tuple[Owner, str, list[int]]] = []  # to be swept
        self._midway = False

    def recover(self) -> bool:
        """Begin anew if an exception broke into the end of a channel; return whether it did."""
        if self._midway:
            self.__init__(self.me)  # type: ignore[misc]
            return True
        return False

    def known(self, channel: str, owner: NodeId) -> Ranges:
        """Return the births of which it is known whether they are live in that channel."""
        return self._known.get(channel, {}).get(owner, EMPTY)

    def merge_in(self, channel: str, delta: Delta) -> Change:
        """Take in which births of `delta.ranges` are live in that channel; return what changed."""
        held, owner = self.hold(delta.owner), delta.owner
        known = self.known(channel, owner)
        ranges = admissible(known, delta.ranges)
        change = Change(owner)
        clients = delta.entries.get(channel, NO_CLIENTS)
        seqs = set(clients.values())
        try:
            for seq in [b for b in held.seqs.within(ranges) if b not in seqs]:
                key = held.seqs.get(seq)
                if key is not None and key[0] == channel:
                    self._drop(held, seq, change)
            for client, seq in clients.items():
                if contains(ranges, seq):
                    extra = delta.extras.get(seq, PLAIN)
                    self._put(held, channel, client, seq, extra, change, known)
            held.seen = (1, max(top(held.seen), top(ranges)))
        except BaseException:
            self._rebuild(held)
            raise
        self._known.setdefault(channel, {})[owner] = union(known, ranges)
        return change

    def _put(  # noqa: PLR0917  (a row, and where it goes)
        self,
        held: Owner,
        channel: str,
        client: str,
        seq: int,
        extra: Extra,
        change: Change,
        known: Ranges,
    ) -> None:
        current = held.channels.get(channel, NO_CLIENTS).get(client)
        if current == seq:
            if extra[0] > held.extras.get(seq, PLAIN)[0]:
                self._reversion(held, channel, client, seq, extra, change)
            return
        if contains(known, seq) or (current is not None and current > seq):
            return  # it has left since
        if current is not None:
            self._drop(held, current, change)
        self._insert(held, channel, client, seq, extra, change)

    def end_channel(self, channel: str) -> None:
        """Follow a channel no longer. Its members are gone at once, their memory is swept later."""
        self._midway = True
        self._known.pop(channel, None)
        self._by_channel.pop(channel, None)
        for held in self._owners.values():
            if (clients := held.channels.pop(channel, None)) is not None:
                held.grouped.pop(channel, None)
                if held.unlisted.pop(channel, None):
                    held.patterns.touch(channel)
                self._ended.append((held, channel, [*clients.values()]))
        self._midway = False

    def sweep_ended(self, seqs_max: int | None = None) -> bool:
        """Sweep up to so many births, or all; return whether some are left.

        They must be gone before the same channel is followed again.
        """
        self._midway = bool(self._ended)
        while self._ended:
            held, _, seqs = self._ended[-1]
            for seq in seqs[-(seqs_max or len(seqs)) :]:
                held.seqs.remove(seq, held.extras.pop(seq, PLAIN)[0])
            del seqs[-(seqs_max or len(seqs)) :]
            if not seqs:
                self._ended.pop()
            if seqs_max is not None:
                break
        self._midway = False
        return bool(self._ended)

    def _rebuild(self, held: Owner) -> None:
        """As `MemberSet._rebuild`; what was to be swept is not in the new tables."""
        super()._rebuild(held)
        self._ended = [row for row in self._ended if row[0] is not held]

    def drop(self, owner: NodeId) -> None:
        """Forget an owner."""
        self._midway = True
        for known in self._known.values():
            known.pop(owner, None)
        self._ended = [row for row in self._ended if row[0].node != owner]
        if (gone := self.detach(owner)) is not None:
            self.sweep(gone, len(gone.channels))
        self._midway = False


class ShardedMembers(MemberSet):
    """A set of members that shows those of followed channels, too.

    It holds this node and the full nodes: all of their members, as any set. What changes it, and
    what compares it with others, knows only these.
    """

    def __init__(self, me: NodeId, *, first_seq: int = 1) -> None:
        super().__init__(me, first_seq=first_seq)
        self.followed = Followed(me)

    def owners(self) -> Iterable[NodeId]:
        """As `MemberSet.owners`."""
        return {**dict.fromkeys(super().owners()), **dict.fromkeys(self.followed.owners())}

    def by_owner(self, channel: str) -> dict[NodeId, Mapping[str, int]]:
        """As `MemberSet.by_owner`."""
        return super().by_owner(channel) | self.followed.by_owner(channel)

    def clients(self, owner: NodeId, channel: str) -> Mapping[str, int]:
        """As `MemberSet.clients`."""
        if owner in self._owners:
            return super().clients(owner, channel)
        return self.followed.clients(owner, channel)

    def grouped(self, owner: NodeId, channel: str) -> Mapping[str, str]:
        """As `MemberSet.grouped`."""
        if owner in self._owners:
            return super().grouped(owner, channel)
        return self.followed.grouped(owner, channel)

    def unlisted(self, owner: NodeId, channel: str) -> Mapping[str, bytes]:
        """As `MemberSet.unlisted`."""
        if owner in self._owners:
            return super().unlisted(owner, channel)
        return self.followed.unlisted(owner, channel)

    def has_some(self, owner: NodeId, ranges: Ranges) -> bool:
        """As `MemberSet.has_some`."""
        return super().has_some(owner, ranges) or self.followed.has_some(owner, ranges)

    def extra(self, owner: NodeId, seq: int) -> Extra:
        """As `MemberSet.extra`."""
        if owner in self._owners:
            return super().extra(owner, seq)  # noqa: S610  (no Django)
        return self.followed.extra(owner, seq)  # noqa: S610

    def listing(self, owner: NodeId, channel: str | None = None, prefix: str = "") -> Listing:
        """As `MemberSet.listing`."""
        if owner in self._owners:
            return super().listing(owner, channel, prefix)
        return self.followed.listing(owner, channel, prefix)

    def check(self) -> None:
        """As `MemberSet.check`."""
        super().check()
        self.followed.sweep_ended()
        self.followed.check()
