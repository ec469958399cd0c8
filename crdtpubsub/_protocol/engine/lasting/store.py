"""The lasting channels of one scope, as this node knows them.

They are a second `MemberSet`, whose owners are *creators*. A node is a new creator each time that
it opens the scope, so it learns its earlier channels back like those of any other node.

The rule: only a deletion removes a channel. A creator stays while it has a channel, and its seen
ranges are the only record of its deleted ones. So it also stays for `forget_after_s` after that.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from math import inf
from typing import Final

from msgspec import Struct

from crdtpubsub._crdt.admission import admissible
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import EMPTY, Ranges, count, difference, from_seqs, union
from crdtpubsub._crdt.memberset import MemberSet, SeqsClaimed
from crdtpubsub._crdt.token import Writes
from crdtpubsub._protocol.engine.effects import LastingChanged
from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta, Unsaved
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.antientropy import AntiEntropy
from crdtpubsub._protocol.wire.limits import U64_MAX
from crdtpubsub._protocol.wire.messages import NO_LASTING, CreatorRow, Creators
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import NodeId

CHANNELS_MAX: Final = 100_000
CREATORS_MAX: Final = 4096
"""`add_channel` raises at these limits. A comparison of two nodes sends a row for each creator."""

OVERSHOOT_MAX: Final = 16
"""Merges accept this multiple of the limits, since each side of a partition can reach them."""


class _Times(Struct):
    created_at: float
    forget_at: float = inf  # finite once the creator has no channel


def _hash(text: str) -> str:
    return blake2b(text.encode(), digest_size=16).hexdigest()


def _milliseconds(seconds: float) -> int:
    return int(min(max(1000 * seconds, 0), U64_MAX))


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
        self._clock = cluster.clock
        self._opened_at = cluster.clock.monotonic
        self.has_history = False  # this node has had a creator, or has learned from one that has
        self._creators: dict[NodeId, _Times] = {}
        self._sorted_creators: list[NodeId] | None = None
        self.unsaved: Unsaved | None = None  # None without a state directory

    # ---------------------------------------------------------------- reading

    def channels(self, prefix: str = "") -> set[str]:
        return self.members.names(self._creators, prefix)

    def has_channel(self, channel: str) -> bool:
        return self.members.has_name(channel, self.has_creator)

    @property
    def has_creators(self) -> bool:
        return bool(self._creators)

    def has_creator(self, creator: NodeId) -> bool:
        return creator in self._creators

    def root(self) -> int:
        if not self._creators:
            return NO_LASTING
        if self._sorted_creators is None:
            self._sorted_creators = sorted(self._creators)
        return self.gossip.root(self._sorted_creators)

    def rows(self) -> tuple[CreatorRow, ...]:
        now = self._clock.monotonic
        rows = []
        for creator, times in self._creators.items():
            entry = self.gossip.entry(creator)
            kept_ms = 0 if entry.count else _milliseconds(times.forget_at - now)
            rows.append(CreatorRow(entry, _milliseconds(now - times.created_at), kept_ms))
        return tuple(rows)

    def creators(self, fetch_id: int, *, reply: bool) -> Creators:
        return Creators(self.wire_scope, fetch_id, self.rows(), self.open_ms(), reply)

    def open_ms(self) -> int:
        """Return the *open time*, which includes that of the replicas that this one has copied."""
        return _milliseconds(self._clock.monotonic - self._opened_at)

    def all_writes(self) -> Iterator[Writes]:
        """Yield the parts of a token that names every add and deletion known here."""
        for creator in self._creators:
            seen, size, _ = self.members.tally(creator)
            yield Writes(creator, top=1, written=seen, removed=EMPTY, updates=())
            if size < count(seen):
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
        if len(self._creators) >= creators_max and not self.has_creator(self.members.me):
            raise QueueFullError(
                f"scope {self.scope!r} can have channels with outlives_node=True from "
                f"{CREATORS_MAX:,} processes, each of which counts until Config.forget_after_s "
                f"after its last one is deleted or added again; to add {channel!r}, first add the "
                "existing lasting channels again from one process"
            )

    def add(self, channel: str) -> tuple[Writes, ...]:
        """Add the channel under a new seq, which replaces the adds known here."""
        members = self.members
        older = self._adds_of(channel)
        # Each add has its own client id, so that it can precede the removal of an older add. In the
        # other order, an interrupt between the two would delete the channel.
        seq = members.add(channel, str(members.next_seq))
        self._on_changed(members.me)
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
        for creator, seqs in adds:
            self.members.remove(creator, seqs)
            self._on_changed(creator)
            self._note(creator, seqs, [channel])
            # Without `written`, a peer that has never heard of the creator would confirm.
            writes.append(Writes(creator, top=1, written=seqs, removed=seqs, updates=()))
        return tuple(writes)

    # ---------------------------------------------------------------- merging

    def merge(self, delta: Delta, kept_s: float | None = None, *, is_saved: bool = False) -> None:
        """Merge another replica's delta. `kept_s` is the time left to a creator that is empty."""
        creator = delta.owner
        seen_before = self.members.seen(creator)
        if not admissible(seen_before, delta.ranges):
            return
        if self._is_far_over_limit(delta):
            text = f"scope {self.scope!r} has too many lasting channels; the rest is missing here"
            self._cluster.report("lasting_full", text, subject=self.scope)
            return
        self.members.add_owner(creator)
        try:
            change = self.members.merge(delta)
        except SeqsClaimed:
            text = "a peer reports lasting channels of this node, which has added fewer"
            self._cluster.report("claimed", text, subject=self.scope)
            return
        if change.touched or not self.has_creator(creator):
            self._on_changed(creator, kept_s)
        if change.touched:
            channels = [channel for channel, _, _, _ in (*change.joined, *change.removed)]
            self._cluster.out.append(LastingChanged(self.scope, channels))
            if self.unsaved is not None and not is_saved:
                new_seqs = difference(self.members.seen(creator), seen_before)
                removed = from_seqs([seq for _, _, seq, _ in change.removed])
                are_named = count(new_seqs) == len(change.joined)
                self.unsaved.add(creator, union(new_seqs, removed), channels if are_named else None)

    def _is_far_over_limit(self, delta: Delta) -> bool:
        has_too_many_creators = len(self._creators) >= OVERSHOOT_MAX * CREATORS_MAX
        if has_too_many_creators and not self.has_creator(delta.owner):
            return True
        size = max(self.members.count_channels(), self.members.size(delta.owner))
        return bool(delta.entries) and size >= OVERSHOOT_MAX * CHANNELS_MAX

    def merge_row(self, row: CreatorRow) -> None:
        """Adopt a creator's times from a peer. A row without channels is also a whole delta."""
        creator = row.entry.owner
        if not row.entry.count and (row.kept_ms or self.has_creator(creator)):
            self.merge(Delta(creator, row.entry.ranges, {}), row.kept_ms / 1000)
        self.adopt_age(creator, row.age_ms / 1000)

    def adopt_age(self, creator: NodeId, age_s: float) -> None:
        if (times := self._creators.get(creator)) is not None:
            times.created_at = min(times.created_at, self._clock.monotonic - age_s)

    def adopt_open_time(self, open_s: float) -> None:
        """This node has all creators of a replica that has been open for so long."""
        if open_s:
            self._opened_at = min(self._opened_at, self._clock.monotonic - open_s)
            self.has_history = True

    def recall_own_deletions(self, rows: tuple[CreatorRow, ...]) -> None:
        """List this node as a creator again if a peer still has channels that it knows are gone."""
        me = self.members.me
        is_forgotten = bool(self.members.seen(me)) and not self.has_creator(me)
        if is_forgotten and any(row.entry.owner == me and row.entry.count for row in rows):
            self._on_changed(me)

    # ---------------------------------------------------------------- the state directory

    def use_directory(self) -> Unsaved:
        self.unsaved = Unsaved()
        return self.unsaved

    def _note(self, creator: NodeId, seqs: Ranges, channels: list[str]) -> None:
        if self.unsaved is not None:
            self.unsaved.add(creator, seqs, channels)
        self._cluster.out.append(LastingChanged(self.scope, channels))

    def on_creator_loaded(self, stored: Delta, age_s: float) -> None:
        """All slices are merged. What a peer sent before the load needs no write if it is there."""
        self.adopt_age(stored.owner, age_s)
        seen, size, _ = self.members.tally(stored.owner)
        is_equal = seen == stored.ranges and size == sum(map(len, stored.entries.values()))
        if is_equal and self.unsaved is not None:
            self.unsaved.discard(stored.owner)

    def on_loaded(self, ran_s: float) -> None:
        """The directory is a replica too, which has been open for `ran_s` before this process."""
        self.adopt_open_time(ran_s)

    def begin_write(self) -> list[StoredDelta]:
        assert self.unsaved is not None
        now = self._clock.monotonic
        stored = []
        for creator, seqs in self.unsaved.begin_write().items():
            delta = self.members.delta(creator, seqs)
            if delta.ranges and (times := self._creators.get(creator)) is not None:
                kept_s = None if self.members.size(creator) else times.forget_at - now
                stored.append(StoredDelta(delta, now - times.created_at, kept_s))
        return stored

    def save_all_again(self) -> None:
        if self.unsaved is not None:
            for creator in self._creators:
                self.unsaved.add(creator, self.members.seen(creator), None)

    # ---------------------------------------------------------------- keeping creators

    def _on_changed(self, creator: NodeId, kept_s: float | None = None) -> None:
        now = self._clock.monotonic
        if creator not in self._creators:
            self._sorted_creators = None
            self._creators[creator] = _Times(created_at=now)
            self.has_history = True
        if self.members.size(creator):
            kept_s = inf
        elif kept_s is None:
            kept_s = self._cluster.config.forget_after_s
        self._creators[creator].forget_at = now + kept_s

    def forget_expired(self) -> None:
        now = self._clock.monotonic
        expired = [creator for creator, times in self._creators.items() if now >= times.forget_at]
        for creator in expired:
            if self.unsaved is not None and self.unsaved.has_creator(creator):
                continue  # the directory would restore the channels
            self._sorted_creators = None
            del self._creators[creator]
            if creator != self.members.me:
                self.members.detach(creator)
                self.gossip.forget(creator)

    def recover(self) -> None:
        """Update the times that an interrupted write has left stale."""
        for creator in self.members.owners():
            times = self._creators.get(creator)
            if self.members.size(creator) or (times is not None and times.forget_at == inf):
                self._on_changed(creator)
        self.save_all_again()
        self._cluster.out.append(LastingChanged(self.scope, ()))
