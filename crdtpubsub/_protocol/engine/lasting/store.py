"""The lasting channels of one scope, as this node knows them.

They are a second `MemberSet`, whose owners are *creators*. A node is a new creator each time that
it opens the scope, so it learns its earlier channels back like those of any other node.

The rule: only a deletion removes a channel. A creator's seen ranges are the only record of its
deleted channels, so its row outlasts its last channel, for as long as `rows.py` says. Such a
creator leaves the member set, where it would take several times the memory, until a delta names it.
"""

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Final

from crdtpubsub._crdt import token as tokens
from crdtpubsub._crdt.admission import admissible
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import EMPTY, Ranges, count, difference, from_seqs, union
from crdtpubsub._crdt.memberset import MemberSet, SeqsClaimed
from crdtpubsub._crdt.token import Writes
from crdtpubsub._protocol.engine.effects import LastingChanged
from crdtpubsub._protocol.engine.lasting.rows import NO_DELETION, CreatorRows
from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta, Unsaved
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.antientropy import AntiEntropy
from crdtpubsub._protocol.wire.messages import CreatorRow, DigestEntry
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import NodeId

CHANNELS_MAX: Final = 100_000
CREATORS_MAX: Final = 4096
"""`add_channel` raises at these limits. Only the creators that have channels count."""

OVERSHOOT_MAX: Final = 16
"""Merges accept this multiple of the limits, since each side of a partition can reach them."""

LATEST_ASKED: Final = 256
"""A question about all changes names this many creators with the latest deletions. A peer gets the
older ones in the same fetch as these, so naming all would only make each close slow."""


def _hash(text: str) -> str:
    return blake2b(text.encode(), digest_size=16).hexdigest()


class LastingStore:
    def __init__(self, scope: str, cluster: Cluster) -> None:
        self.scope = scope
        self.wire_scope = f"lasting:{_hash(scope)}"
        # Opening and closing a scope raise the incarnation, so this id is new.
        self.members = MemberSet(NodeId(_hash(f"{cluster.me.node} {cluster.me.incarnation}")))
        self.gossip = AntiEntropy(
            self.wire_scope, self.members, cluster.config, cluster.rng, cluster.count
        )
        self._cluster = cluster
        self.rows = CreatorRows()
        self._emptied: dict[NodeId, None] = {}  # in the member set, and may have no channel
        self._deleted_from: dict[NodeId, None] = {}  # by this node
        self.unsaved: Unsaved | None = None  # None without a state directory

    # ---------------------------------------------------------------- reading

    def channels(self, prefix: str = "") -> set[str]:
        return self.members.names(self.rows.with_channels, prefix)

    def has_channel(self, channel: str) -> bool:
        return self.members.has_name(channel, self.has_creator)

    @property
    def has_creators(self) -> bool:
        return bool(self.rows)

    def has_creator(self, creator: NodeId) -> bool:
        return creator in self.rows

    def root(self) -> int:
        return self.rows.root()

    def seen(self, creator: NodeId) -> Ranges:
        if self.members.holds(creator):
            return self.members.seen(creator)
        row = self.rows.get(creator)
        return EMPTY if row is None else row.entry.ranges

    def has_seen(self, part: Writes) -> bool:
        if self.members.holds(part.owner):
            return tokens.seen((part,), self.members)
        return not difference(part.seqs, self.seen(part.owner))

    def all_writes(self) -> Iterator[Writes]:
        """Yield the parts of a token that a peer has seen once it has all that is known here."""
        rows = self.rows
        named = [*rows.with_channels, *self._deleted_from, *rows.latest(LATEST_ASKED)]
        for creator in filter(self.has_creator, dict.fromkeys(named)):
            seen = self.seen(creator)
            yield Writes(creator, top=1, written=seen, removed=EMPTY, updates=())
            if self.members.size(creator) < count(seen):
                _, live = self.members.live(creator, seen)
                removed = difference(seen, from_seqs(live))
                yield Writes(creator, top=1, written=EMPTY, removed=removed, updates=())

    # ---------------------------------------------------------------- local writes

    def check_room(self, channel: str) -> None:
        """Raise `QueueFullError` if `add` would exceed a limit."""
        exists = bool(self.members.by_owner(channel))
        if self.members.count_channels() >= CHANNELS_MAX and not exists:
            raise QueueFullError(
                f"scope {self.scope!r} can have {CHANNELS_MAX:,} channels with outlives_node=True; "
                f"delete one to add {channel!r}, or use another scope"
            )
        # Adding a channel again takes it from its old creator, which is the way out of the limit.
        creators_max = CREATORS_MAX * (OVERSHOOT_MAX if exists else 1)
        creators = self.rows.with_channels
        if len(creators) >= creators_max and self.members.me not in creators:
            raise QueueFullError(
                f"scope {self.scope!r} can have channels with outlives_node=True from "
                f"{CREATORS_MAX:,} processes; to add {channel!r}, first add the existing lasting "
                "channels again from one process"
            )

    def add(self, channel: str) -> tuple[Writes, ...]:
        """Add the channel under a new seq, which replaces the adds known here."""
        members = self.members
        older = self._adds_of(channel)
        # Each add has its own client id, so that it can precede the removal of an older add. In the
        # other order, an interrupt between the two would delete the channel.
        seq = members.add(channel, str(members.next_seq))
        self._update_row(members.me)
        self._note(members.me, (seq, seq + 1), [channel])
        added = Writes(members.me, top=1, written=(seq, seq + 1), removed=EMPTY, updates=())
        return (added, *self._remove(channel, older))

    def delete(self, channel: str) -> tuple[Writes, ...]:
        return self._remove(channel, self._adds_of(channel))

    def _adds_of(self, channel: str) -> list[tuple[NodeId, Ranges]]:
        by_creator = sorted(self.members.by_owner(channel).items())
        return [(creator, from_seqs(adds.values())) for creator, adds in by_creator]

    def _remove(self, channel: str, adds: list[tuple[NodeId, Ranges]]) -> tuple[Writes, ...]:
        writes = []
        number = self.rows.next_deletion() if adds else NO_DELETION
        for creator, seqs in adds:
            self._deleted_from[creator] = None
            # The number comes first, or an interrupt could leave a deletion that counts as old.
            self._update_row(creator, number)
            self.members.remove(creator, seqs)
            self._update_row(creator, number)
            self._note(creator, seqs, [channel])
            # Without `written`, a peer that has never heard of the creator would confirm.
            writes.append(Writes(creator, top=1, written=seqs, removed=seqs, updates=()))
        return tuple(writes)

    # ---------------------------------------------------------------- merging

    def merge(
        self, delta: Delta, last_deletion: int = NO_DELETION, *, is_saved: bool = False
    ) -> None:
        """Merge another replica's delta, and the number of its creator's last deletion."""
        creator = delta.owner
        if not delta.entries and not self.members.holds(creator):
            self._merge_without_channels(delta, last_deletion, is_saved=is_saved)
            return
        seen_before = self.seen(creator)
        if not admissible(seen_before, delta.ranges):
            return
        if self._is_far_over_limit(delta):
            text = f"scope {self.scope!r} has too many lasting channels; the rest is missing here"
            self._cluster.report("lasting_full", text, subject=self.scope)
            return
        self._hold(creator)
        try:
            change = self.members.merge(delta)
        except SeqsClaimed:
            text = "a peer reports lasting channels of this node, which has added fewer"
            self._cluster.report("claimed", text, subject=self.scope)
            return
        is_row_changed = self._update_row(creator, last_deletion)
        if is_row_changed and not change.touched and not is_saved:
            self._note_number(creator)
        if change.touched:
            channels = [channel for channel, _, _, _ in (*change.joined, *change.removed)]
            self._cluster.out.append(LastingChanged(self.scope, channels))
            if self.unsaved is not None and not is_saved:
                new_seqs = difference(self.members.seen(creator), seen_before)
                removed = from_seqs([seq for _, _, seq, _ in change.removed])
                are_named = count(new_seqs) == len(change.joined)
                self.unsaved.add(creator, union(new_seqs, removed), channels if are_named else None)

    def _merge_without_channels(self, delta: Delta, last_deletion: int, *, is_saved: bool) -> None:
        """A shortcut past the member set: a new node learns thousands of such creators."""
        creator = delta.owner
        seen = self.seen(creator)
        if ranges := admissible(seen, delta.ranges):
            entry = DigestEntry(creator, union(seen, ranges), count=0, sum=0)
            is_changed = self.rows.put(CreatorRow(entry, last_deletion))
            if is_changed and self.unsaved is not None and not is_saved:
                if not self.unsaved:  # wakes the disk thread
                    self._cluster.out.append(LastingChanged(self.scope, ()))
                self.unsaved.add(creator, ranges, None if entry.ranges != seen else ())

    def _is_far_over_limit(self, delta: Delta) -> bool:
        if not delta.entries:
            return False
        creators = self.rows.with_channels
        if len(creators) >= OVERSHOOT_MAX * CREATORS_MAX and delta.owner not in creators:
            return True
        size = max(self.members.count_channels(), self.members.size(delta.owner))
        return size >= OVERSHOOT_MAX * CHANNELS_MAX

    def merge_row(self, row: CreatorRow) -> None:
        """Adopt a creator's last deletion. A row without channels is also a whole delta."""
        creator = row.entry.owner
        if not row.entry.count:
            self.merge(Delta(creator, row.entry.ranges, {}), row.last_deletion)
            return
        own = self.rows.get(creator)
        if own is not None and self.rows.put(CreatorRow(own.entry, row.last_deletion)):
            self._note_number(creator)

    def on_rows(self, rows: Iterable[CreatorRow]) -> None:
        """Number this node's next deletions above a peer's, although the fetch has only begun.

        List this node as a creator again if the peer still has channels that it knows are gone.
        """
        me = self.members.me
        is_stale = False
        for entry, last_deletion in rows:
            self.rows.on_deletion(last_deletion)
            is_stale |= entry.owner == me and entry.count > 0
        if is_stale and self.members.seen(me) and not self.has_creator(me):
            self._update_row(me, self.rows.next_deletion())
            self._note(me, self.members.seen(me), [])

    # ---------------------------------------------------------------- the state directory

    def use_directory(self) -> Unsaved:
        self.unsaved = Unsaved()
        self.save_all_again()
        return self.unsaved

    def leave_directory(self) -> None:
        self.unsaved = None

    def _note(self, creator: NodeId, seqs: Ranges, channels: list[str]) -> None:
        if self.unsaved is not None:
            self.unsaved.add(creator, seqs, channels)
        self._cluster.out.append(LastingChanged(self.scope, channels))

    def _note_number(self, creator: NodeId) -> None:
        """Only the last deletion has changed. It is saved with any delta, so note one seq."""
        if seen := self.seen(creator):
            self._note(creator, (seen[0], seen[0] + 1), [])

    def on_creator_loaded(self, stored: StoredDelta) -> None:
        """All slices are merged. What a peer sent before the load needs no write if it is there."""
        delta = stored.delta
        if not self.unsaved or (row := self.rows.get(delta.owner)) is None:
            return
        size = sum(map(len, delta.entries.values()))
        is_equal = (row.entry.ranges, row.entry.count) == (delta.ranges, size)
        if is_equal and row.last_deletion <= stored.last_deletion:
            self.unsaved.discard(delta.owner)

    def begin_write(self) -> list[StoredDelta]:
        assert self.unsaved is not None
        stored = []
        for creator, seqs in self.unsaved.begin_write().items():
            if self.members.holds(creator):
                delta = self.members.delta(creator, seqs)
            else:
                delta = Delta(creator, self.seen(creator), {})
            if delta.ranges:
                stored.append(StoredDelta(delta, self.rows.last_deletion(creator)))
        return stored

    def save_all_again(self) -> None:
        if self.unsaved is not None:
            for entry, _ in self.rows:
                self.unsaved.add(entry.owner, entry.ranges, None)

    # ---------------------------------------------------------------- keeping creators

    def _hold(self, creator: NodeId) -> None:
        """Put a creator into the member set, with the deletions of its row."""
        if not self.members.holds(creator):
            deleted = self.seen(creator)
            self._emptied[creator] = None
            self.members.add_owner(creator)
            self.members.merge(Delta(creator, deleted, {}))

    def _update_row(self, creator: NodeId, last_deletion: int = NO_DELETION) -> bool:
        entry = self.gossip.entry(creator)
        if not entry.count:
            self._emptied[creator] = None
        return bool(entry.ranges) and self.rows.put(CreatorRow(entry, last_deletion))

    def release_emptied(self) -> None:
        """Drop the creators without channels from the member set. Their rows stay."""
        for creator in [*self._emptied]:
            if self.unsaved is not None and self.unsaved.has_creator(creator):
                continue  # its row may be forgotten, and the directory would restore the channels
            if creator != self.members.me and not self.members.size(creator):
                self.members.detach(creator)
                self.gossip.forget(creator)
            del self._emptied[creator]
        self._deleted_from = dict.fromkeys(filter(self.has_creator, self._deleted_from))

    def recover(self) -> None:
        """Update the rows that an interrupted write has left stale."""
        self.rows = self.rows.rebuilt()
        for creator in self.members.owners():
            if (row := self.rows.get(creator)) is not None and not row.entry.count:
                deleted = difference(row.entry.ranges, self.members.seen(creator))
                self.members.merge(Delta(creator, deleted, {}))
            self._update_row(creator)
        self.save_all_again()
        self._cluster.out.append(LastingChanged(self.scope, ()))
