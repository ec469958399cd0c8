"""Bugs to put in on purpose: each must be caught by the suite (test_planted_bugs.py)."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest.mock import patch

from crdtpubsub._crdt import memberset as module
from crdtpubsub._crdt import seq_index
from crdtpubsub._crdt.delta import PLAIN, Delta, Extra, OwnerChange
from crdtpubsub._crdt.intervals import Ranges, contains, from_seqs, intersection, pairs, union
from crdtpubsub._crdt.memberset import MemberSet, Owner
from crdtpubsub.names import NodeId

PLANTED: dict[str, Callable[[], AbstractContextManager[None]]] = {}
"""Description of a bug -> a context manager that plants the bug."""


def planted(bug: str) -> Callable[[Callable[[], Any]], Callable[[], Any]]:
    """Register the replacements a function returns: `(object, attribute, replacement)`."""

    def register(
        make: Callable[[], list[tuple[Any, str, Any]]],
    ) -> Callable[[], list[tuple[Any, str, Any]]]:
        @contextmanager
        def wrong() -> Iterator[None]:
            patches = [patch.object(*replacement) for replacement in make()]
            for each in patches:
                each.start()
            try:
                yield
            finally:
                for each in patches:
                    each.stop()

        PLANTED[bug] = wrong
        return make

    return register


Patches = list[tuple[Any, str, Any]]


@planted("the context is ignored on insert")
def _context_ignored() -> Patches:
    right = MemberSet._merge_entries

    def wrong(
        self: MemberSet, state: Owner, delta: Delta, ranges: Ranges, change: OwnerChange
    ) -> None:
        live = from_seqs(state.seqs.within((1, 1 << 40)))
        seen, state.seen = state.seen, live
        try:
            right(self, state, delta, ranges, change)
        finally:
            state.seen = union(seen, state.seen)

    return [(MemberSet, "_merge_entries", wrong)]


@planted("a delta claims wider ranges than its sender has seen")
def _wide_context() -> Patches:
    right = MemberSet.delta

    def wrong(self: MemberSet, owner: NodeId, ranges: Ranges) -> Delta:
        delta = right(self, owner, ranges)
        if not delta.ranges:
            return delta
        return Delta(owner, (delta.ranges[0], delta.ranges[-1]), delta.entries, delta.extras)

    return [(MemberSet, "delta", wrong)]


@planted("an entry is dropped from a slice")
def _entry_dropped() -> Patches:
    right = Delta.slices

    def wrong(self: Delta, seqs_max: int) -> Iterator[Delta]:
        for number, part in enumerate(right(self, seqs_max)):
            yield Delta(part.owner, part.ranges, {}) if number == 1 else part

    return [(Delta, "slices", wrong)]


@planted("a slice claims the ranges of the whole")
def _slice_of_the_whole() -> Patches:
    right = Delta.slices

    def wrong(self: Delta, seqs_max: int) -> Iterator[Delta]:
        for part in right(self, seqs_max):
            yield Delta(part.owner, self.ranges, part.entries, part.extras)

    return [(Delta, "slices", wrong)]


@planted("seqs listed by a LIVE are marked as seen before their entries are in")
def _seen_too_early() -> Patches:
    right = MemberSet.merge_live

    def wrong(
        self: MemberSet, owner: NodeId, ranges: Ranges, listed: Mapping[int, int]
    ) -> tuple[OwnerChange, Ranges, Ranges]:
        result = right(self, owner, ranges, listed)
        if owner != self.me and self.holds(owner):
            state = self.add_owner(owner)
            state.seen = union(state.seen, ranges)
        return result

    return [(MemberSet, "merge_live", wrong)]


@planted("a seq is used again after its removal")
def _seq_reused() -> Patches:
    right = MemberSet.join

    def wrong(
        self: MemberSet, channel: str, client: str, **extra: Any
    ) -> tuple[OwnerChange, Ranges]:
        state = self.add_owner(self.me)
        if self.next_seq > 1 and state.seqs.get(self.next_seq - 1) is None:
            self.next_seq -= 1
        return right(self, channel, client, **extra)

    return [(MemberSet, "join", wrong)]


@planted("a removal goes by the key and does not compare the seq")
def _removal_by_key() -> Patches:
    right = MemberSet.merge
    keys: dict[tuple[NodeId, int], tuple[str, str]] = {}

    def wrong(self: MemberSet, delta: Delta) -> OwnerChange:
        for channel, clients in delta.entries.items():
            for client, seq in clients.items():
                keys[delta.owner, seq] = (channel, client)
        if self.holds(delta.owner) and not delta.entries:
            state = self.add_owner(delta.owner)
            removed = (b for b in range(1, 100) if contains(delta.ranges, b))
            named = [keys[delta.owner, b] for b in removed if (delta.owner, b) in keys]
            now = [state.channels.get(channel, {}).get(client) for channel, client in named]
            wider = union(delta.ranges, from_seqs(b for b in now if b is not None))
            delta = Delta(delta.owner, wider, {})
        return right(self, delta)

    return [(MemberSet, "merge", wrong)]


@planted("a removal ends dots that were never observed")
def _unobserved() -> Patches:
    def wrong(self: MemberSet, owner: NodeId, ranges: Ranges) -> tuple[OwnerChange, Ranges]:
        if not self.holds(owner):
            return OwnerChange(owner), ()
        ranges = intersection(ranges, (1, self.next_seq if owner == self.me else 12))
        return self.merge(Delta(owner, ranges, {})), ranges

    return [(MemberSet, "remove", wrong)]


@planted("a LIVE asserts beyond what was seen")
def _live_too_wide() -> Patches:
    right = MemberSet.live

    def wrong(self: MemberSet, owner: NodeId, ranges: Ranges) -> tuple[Ranges, dict[int, int]]:
        seen, listed = right(self, owner, ranges)
        return (seen and (seen[0], seen[-1] + 1)), listed

    return [(MemberSet, "live", wrong)]


@planted("a LIVE ends what lies beyond its ranges")
def _live_ends_too_much() -> Patches:
    right = MemberSet.merge_live

    def wrong(
        self: MemberSet, owner: NodeId, ranges: Ranges, listed: Mapping[int, int]
    ) -> tuple[OwnerChange, Ranges, Ranges]:
        return right(self, owner, union(ranges, self.seen(owner)), listed)

    return [(MemberSet, "merge_live", wrong)]


@planted("the version is ignored: an update of what is live is lost")
def _version_ignored() -> Patches:
    right = MemberSet._set_version

    def wrong(self: MemberSet, state: Owner, *rest: Any) -> None:
        if state.node == self.me:
            right(self, state, *rest)

    return [(MemberSet, "_set_version", wrong)]


@planted("the version is ignored: the last to arrive wins")
def _last_wins() -> Patches:
    right = MemberSet.merge

    def wrong(self: MemberSet, delta: Delta) -> OwnerChange:
        change = right(self, delta)
        if self.holds(delta.owner) and delta.owner != self.me:
            state = self.add_owner(delta.owner)
            for channel, clients in delta.entries.items():
                for client, seq in clients.items():
                    extra: Extra = delta.extras.get(seq, PLAIN)
                    now = state.channels.get(channel, {}).get(client)
                    if now == seq and state.extras.get(seq, PLAIN) != extra:
                        self._set_version(state, channel, client, seq, extra, change)
        return change

    return [(MemberSet, "merge", wrong)]


@planted("an update is a new seq")
def _update_is_new() -> Patches:
    def wrong(
        self: MemberSet, state: Owner, channel: str, client: str, seq: int, *extra: Any
    ) -> tuple[OwnerChange, Ranges]:
        group, meta = extra
        change, ranges = self.remove(self.me, (seq, seq + 1))
        joined, fresh = self.join(channel, client, group=group, meta=meta)
        change.joined.extend(joined.joined)
        return change, union(ranges, fresh)

    return [(MemberSet, "_update", wrong)]


@planted("of two seqs of one client the smaller stays")
def _smaller_stays() -> Patches:
    right = MemberSet._merge_entries

    def wrong(
        self: MemberSet, state: Owner, delta: Delta, ranges: Ranges, change: OwnerChange
    ) -> None:
        kept = {
            channel: {
                c: b for c, b in clients.items() if state.channels.get(channel, {}).get(c, b) >= b
            }
            for channel, clients in delta.entries.items()
        }
        right(self, state, Delta(delta.owner, delta.ranges, kept, delta.extras), ranges, change)

    return [(MemberSet, "_merge_entries", wrong)]


@planted("the sum is linear")
def _linear_sum() -> Patches:
    def wrong(seq: int, version: int) -> int:
        return (seq * 0x9E3779B97F4A7C15 + version * 0xD1B54A32D192ED03) & ((1 << 64) - 1)

    return [(seq_index, "mix", wrong)]


@planted("the sum does not move with the version")
def _sum_without_version() -> Patches:
    right = seq_index.mix
    return [(seq_index, "mix", lambda seq, version: right(seq, 0))]


@planted("a purge forgets what is live and keeps what was seen")
def _purge_keeps_seen() -> Patches:
    detach, hold = MemberSet.detach, MemberSet.add_owner
    kept: dict[tuple[int, NodeId], Ranges] = {}

    def wrong_detach(self: MemberSet, owner: NodeId) -> Owner | None:
        gone = detach(self, owner)
        if gone is not None:
            kept[id(self), owner] = gone.seen
        return gone

    def wrong_hold(self: MemberSet, owner: NodeId) -> Owner:
        state = hold(self, owner)
        state.seen = union(state.seen, kept.pop((id(self), owner), ()))
        return state

    return [(MemberSet, "detach", wrong_detach), (MemberSet, "add_owner", wrong_hold)]


@planted("the sweep drops the members of a readmitted owner")
def _sweep_by_name() -> Patches:
    def wrong(self: MemberSet, gone: Owner, channels_max: int) -> bool:
        for channel in list(gone.channels)[:channels_max]:
            del gone.channels[channel]
            by_owner = self._by_channel.get(channel, {})
            by_owner.pop(gone.node, None)
            if not by_owner:
                self._by_channel.pop(channel, None)
        return not gone.channels

    return [(MemberSet, "sweep", wrong)]


@planted("the limit on ranges is ignored")
def _unbounded_ranges() -> Patches:
    return [(module, "admissible", lambda seen, ranges: ranges)]


@planted("no place is kept for the first part of a repair")
def _no_place_kept() -> Patches:
    def wrong(seen: Ranges, ranges: Ranges) -> Ranges:
        kept: Ranges = ()
        for lo, hi in pairs(ranges):
            grown = union(seen, (lo, hi))
            if len(grown) <= 2 * module.RANGES_MAX:
                seen, kept = grown, (*kept, lo, hi)
        return kept

    return [(module, "admissible", wrong)]


@planted("an interrupted commit is left as it is")
def _no_rebuild() -> Patches:
    return [(MemberSet, "_rebuild", lambda self, state: None)]


NOT_BY_TEXTBOOK = {
    "the sum is linear": "sums",
    "the sum does not move with the version": "sums",
    "the limit on ranges is ignored": "many gaps",
    "no place is kept for the first part of a repair": "repair in parts",
    "the sweep drops the members of a readmitted owner": "return before the sweep",
    "an interrupted commit is left as it is": "interrupts",
}
"""These bugs are caught by the check of this name, beside which a test plants them."""


def caught_by(check: str) -> list[str]:
    bugs = [bug for bug, name in NOT_BY_TEXTBOOK.items() if name == check]
    assert bugs, check
    return bugs
