"""Remote members of the channels that a sharded node follows.

A seq is the sequence number that an owner, the node of the client, gives a join. An ordinary member
set keeps the ranges of seqs that it has seen of each owner, and a seen seq without a member counts
as removed. But an owner sends a follower one list for each channel, with only that channel's
members. For example, its joins 1 and 3 are in channel "a", and its join 2 is in "b":

    list for "a"   covers seqs 1 to 3, lists 1 and 3
    list for "b"   covers seqs 1 to 3, lists 2

After the first list, an ordinary set would count 2 as removed, and would ignore it in the second.
So `Followed` keeps the seen ranges for each channel and owner, and calls them *known*.

A `MemberSet` finds its members by owner in `_owners`, and by channel in `_by_channel`. `state` is
always an `Owner`, the members of one node, with these tables:

    channels    channel -> client id -> seq
    seqs        the *index*: seq -> (channel, client id)
    extras      seq -> `Extra`; `PLAIN` for a seq that has none
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from operator import mul

from crdtpubsub._crdt.admission import admissible
from crdtpubsub._crdt.delta import PLAIN, Delta, Extra, OwnerChange, Traits
from crdtpubsub._crdt.intervals import EMPTY, Ranges, contains, count, top, union
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._crdt.owner import NO_CLIENTS, Listing, Owner
from crdtpubsub.names import NodeId

_U64 = (1 << 64) - 1


def tally_of(state: Owner, channel: str, below: int | None = None) -> tuple[int, int]:
    """Return the count and the checksum of an owner's members in a channel.

    The owner compares these with a follower's, to check the follower's copy. If `below` is given,
    only lower seqs count, since the copy may end there. The checksum adds squares, because a plain
    sum confuses {1, 4} with {2, 3}. 20,000 members take a millisecond.
    """
    seqs: Collection[int] = state.channels.get(channel, NO_CLIENTS).values()
    if below is not None:
        seqs = [seq for seq in seqs if seq < below]
    total = sum(map(mul, seqs, seqs, strict=True))
    if extras := state.extras:  # so that an update changes the checksum too
        total += sum([seq * extras[seq].version for seq in extras.keys() & seqs])
    return len(seqs), total & _U64


def parts_of(
    state: Owner, channel: str, first: int, beyond: int, size: int
) -> Iterator[tuple[Delta, bool]]:
    """Yield `(delta, more)` for the channel's members in `[first, beyond)`, at least once.

    `more` says whether another part follows. Each delta has at most `size` members, as they were
    when the first part was built. A member that leaves between two parts stays removed at the
    follower, because a removal wins in any order of arrival. So does a higher version.
    """
    clients = state.channels.get(channel, NO_CLIENTS)
    members = sorted([(seq, client) for client, seq in clients.items() if first <= seq < beyond])
    extras = {seq: state.extras[seq] for seq in state.extras.keys() & clients.values()}
    start = 0
    while True:
        part = members[start : start + size]
        start += size
        more = start < len(members)
        end = beyond
        if more:  # the next part begins behind the last member of this one
            last_seq, _ = part[-1]
            end = last_seq + 1
        entries = {channel: {client: seq for seq, client in part}} if part else {}
        part_extras = {seq: extras[seq] for seq, _ in part if seq in extras}
        ranges = (first, end) if first < end else EMPTY
        yield Delta(state.node, ranges, entries, part_extras), more
        if not more:
            return
        first = end


def narrowed(delta: Delta, channel: str, ranges: Ranges) -> Delta:
    """Return an update for a channel's followers: its part of `delta`, covering `ranges`.

    `ranges` may add the seqs of joins in other channels, so that a follower does not take them for
    a lost update. The added seqs must have no live member in this channel.
    """
    clients = delta.entries.get(channel)
    if not clients:
        return Delta(delta.owner, ranges, {})
    extras = {seq: delta.extras[seq] for seq in delta.extras.keys() & clients.values()}
    return Delta(delta.owner, ranges, {channel: clients}, extras)


def _seqs_within(state: Owner, channel: str, ranges: Ranges) -> list[int]:
    """Return the seqs of the channel's members that lie in `ranges`, in ascending order.

    This scans the channel or the ranges, whichever is smaller. The list of a small channel covers
    the seqs of all other channels, and an update of a large channel covers only a few seqs.
    """
    clients = state.channels.get(channel, NO_CLIENTS)
    if len(clients) < count(ranges):
        return sorted([seq for seq in clients.values() if contains(ranges, seq)])
    seqs: list[int] = []
    for seq in state.seqs.within(ranges):
        if (key := state.seqs.get(seq)) is not None:
            its_channel, _ = key
            if its_channel == channel:
                seqs.append(seq)
    return seqs


class Followed(MemberSet):
    """The members of followed channels by owner. Only an owner reports its members."""

    def __init__(self, me: NodeId) -> None:
        super().__init__(me)
        self._known: dict[str, dict[NodeId, Ranges]] = {}  # channel -> owner -> its seen ranges
        # The seqs that `end_channel` has left in the index of each owner, for `sweep_expired`.
        self._expired: list[tuple[Owner, list[int]]] = []
        # True during `end_channel`, `sweep_expired` and `drop`, and after an interrupt in them.
        self._mutating = False

    def recover(self) -> bool:
        """Empty the set if an interrupt has left it half changed; return whether it was emptied.

        The caller then asks the owners for their lists again.
        """
        if self._mutating:
            self.__init__(self.me)  # type: ignore[misc]
            return True
        return False

    def known(self, channel: str, owner: NodeId) -> Ranges:
        """Return the owner's sequence numbers whose state in the channel is known."""
        return self._known.get(channel, {}).get(owner, EMPTY)

    def merge_in(self, channel: str, delta: Delta) -> OwnerChange:
        """Merge a delta that describes only this channel; return the change."""
        owner = delta.owner
        state = self.add_owner(owner)
        known = self.known(channel, owner)
        ranges = admissible(known, delta.ranges)  # the part that fits the limits on known ranges
        change = OwnerChange(owner)
        # A member of this channel has left if the delta covers its seq and does not list it.
        listed = set(delta.entries.get(channel, NO_CLIENTS).values())
        left = [seq for seq in _seqs_within(state, channel, ranges) if seq not in listed]
        try:
            for seq in left:
                self._drop(state, seq, change)
            self._merge_clients(state, channel, delta, ranges, change)
            # `state.seen` has the seen ranges of an ordinary set, which `_known` replaces here. But
            # the inherited methods look for live seqs only inside it, so it must cover them all.
            state.seen = (1, max(top(state.seen), top(ranges)))
        except BaseException:  # an interrupt may have left the owner's tables inconsistent
            self._rebuild(state)
            raise
        self._known.setdefault(channel, {})[owner] = union(known, ranges)
        return change

    def _merge_clients(
        self, state: Owner, channel: str, delta: Delta, ranges: Ranges, change: OwnerChange
    ) -> None:
        """Apply the joins and updates of `delta` that lie in `ranges`; add them to `change`."""
        known = self.known(channel, state.node)
        for client, seq in delta.entries.get(channel, NO_CLIENTS).items():
            if not contains(ranges, seq):
                continue  # `admissible` has cut this seq off
            extra = delta.extras.get(seq, PLAIN)
            current = state.channels.get(channel, NO_CLIENTS).get(client)
            if current == seq:  # the member is stored already, so only a higher version is news
                if extra.version > state.extras.get(seq, PLAIN).version:
                    self._set_version(state, channel, client, seq, extra, change)
                continue
            if contains(known, seq):
                continue  # known and not live: the member has already left
            if current is not None:
                # The client has left and joined again, and the larger seq is the later join.
                if current > seq:
                    continue
                self._drop(state, current, change)
            self._insert(state, channel, client, seq, extra, change)

    def end_channel(self, channel: str) -> None:
        """Stop following a channel, and drop its members.

        Their seqs stay in the index. `sweep_expired` removes those, a slice in each tick.
        """
        self._mutating = True
        self._known.pop(channel, None)
        self._by_channel.pop(channel, None)
        for state in self._owners.values():
            if (clients := state.channels.pop(channel, None)) is not None:
                state.drop_groups(channel)  # its queue groups
                state.prefetching.pop(channel, None)
                # A subscriber to a pattern is an unlisted member whose `channel` is that pattern.
                # `touch` invalidates the cached routes of the channels that the pattern may match.
                if state.unlisted.pop(channel, None):
                    state.patterns.touch(channel)
                self._expired.append((state, [*clients.values()]))
        self._mutating = False

    @property
    def unswept(self) -> bool:
        """Whether `sweep_expired` has work to do."""
        return bool(self._expired)

    def sweep_expired(self, seqs_max: int | None = None) -> None:
        """Remove up to `seqs_max` seqs of expired follows from the index of their owner.

        None removes all. The sweep must finish before the same channel is followed again.
        """
        self._mutating = bool(self._expired)
        while self._expired:
            state, seqs = self._expired[-1]
            size = seqs_max or len(seqs)
            for seq in seqs[-size:]:
                state.seqs.remove(seq, state.extras.pop(seq, PLAIN).version)
            del seqs[-size:]
            if not seqs:
                self._expired.pop()
            if seqs_max is not None:
                break
        self._mutating = False

    def _rebuild(self, state: Owner) -> None:
        """Extend `MemberSet._rebuild`: the rebuilt index has nothing left to sweep."""
        super()._rebuild(state)
        self._expired = [(other, seqs) for other, seqs in self._expired if other is not state]

    def drop(self, owner: NodeId) -> None:
        """Forget an owner and its members in all channels."""
        self._mutating = True
        for known in self._known.values():
            known.pop(owner, None)
        self._expired = [(state, seqs) for state, seqs in self._expired if state.node != owner]
        if (gone := self.detach(owner)) is not None:  # `detach` removes it from `_owners`
            self.sweep(gone, len(gone.channels))  # and `sweep` from `_by_channel`
        self._mutating = False


class ShardedMembers(MemberSet):
    """A member set whose queries also include the members of followed channels.

    The set itself holds all members of this node and of the full nodes. Merges and digests cover
    only those members. `followed` holds the members of sharded peers. So a query about one owner
    goes to the set itself if the owner is in `_owners`, and otherwise to `followed`.
    """

    def __init__(self, me: NodeId, *, first_seq: int = 1) -> None:
        super().__init__(me, first_seq=first_seq)
        self.followed = Followed(me)

    def owners(self) -> Iterable[NodeId]:
        return {**dict.fromkeys(super().owners()), **dict.fromkeys(self.followed.owners())}

    def by_owner(self, channel: str) -> dict[NodeId, Mapping[str, int]]:
        return super().by_owner(channel) | self.followed.by_owner(channel)

    def clients(self, owner: NodeId, channel: str) -> Mapping[str, int]:
        if owner in self._owners:
            return super().clients(owner, channel)
        return self.followed.clients(owner, channel)

    def grouped(self, owner: NodeId, channel: str) -> Mapping[str, str]:
        if owner in self._owners:
            return super().grouped(owner, channel)
        return self.followed.grouped(owner, channel)

    def unlisted(self, owner: NodeId, channel: str) -> Mapping[str, Traits]:
        if owner in self._owners:
            return super().unlisted(owner, channel)
        return self.followed.unlisted(owner, channel)

    def prefetching(self, owner: NodeId, channel: str) -> Collection[str]:
        if owner in self._owners:
            return super().prefetching(owner, channel)
        return self.followed.prefetching(owner, channel)

    def without_queue(self, owner: NodeId, channel: str) -> Collection[str]:
        if owner in self._owners:
            return super().without_queue(owner, channel)
        return self.followed.without_queue(owner, channel)

    def any_live(self, owner: NodeId, ranges: Ranges) -> bool:
        return super().any_live(owner, ranges) or self.followed.any_live(owner, ranges)

    def attributes(self, owner: NodeId, seq: int) -> Extra:
        if owner in self._owners:
            return super().attributes(owner, seq)
        return self.followed.attributes(owner, seq)

    def listing(self, owner: NodeId, channel: str | None = None, prefix: str = "") -> Listing:
        if owner in self._owners:
            return super().listing(owner, channel, prefix)
        return self.followed.listing(owner, channel, prefix)

    def check(self) -> None:
        super().check()
        self.followed.sweep_expired()
        self.followed.check()
