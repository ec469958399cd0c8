"""Hypothesis strategies and helpers for the tests of the member set."""

import copy
from dataclasses import dataclass
from typing import Any

from hypothesis import strategies as st

from crdtpubsub._crdt.delta import INVISIBLE, PATTERN, USUAL, Delta, Extra, Traits
from crdtpubsub._crdt.intervals import Ranges, contains, intersection, pairs
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub.names import DECLARATION, NodeId

A, B, C, D = (NodeId(name * 32) for name in "abcd")
REPLICAS = (A, B, C)

CHANNELS = ("x", "y")
CLIENTS = (DECLARATION, "u", "v")

nodes = st.sampled_from(REPLICAS)
channels = st.sampled_from(CHANNELS)
clients = st.sampled_from(CLIENTS)
groups = st.sampled_from(("", "g", "h"))
metas = st.sampled_from((None, b"", b"1", b"2"))
TRAITS = (USUAL, USUAL, INVISIBLE, PATTERN, Traits(has_queue=False), Traits(has_prefetch=True))
traits = st.sampled_from(TRAITS)


def flatten(seqs: set[int]) -> Ranges:
    """Return the ranges of a set, computed independently of `from_seqs`."""
    opens = [b for b in seqs if b - 1 not in seqs]
    closes = [b + 1 for b in seqs if b + 1 not in seqs]
    return tuple(sorted(opens + closes))


def expand(ranges: Ranges) -> set[int]:
    """Return the seqs of `ranges` as a set."""
    return {seq for lo, hi in pairs(ranges) for seq in range(lo, hi)}


def seq_sets(top: int = 40) -> st.SearchStrategy[set[int]]:
    """Generate sets of seqs with gaps and with long ranges."""
    spans = st.tuples(st.integers(1, top), st.integers(1, top)).map(
        lambda p: set(range(min(p), max(p) + 1))
    )
    loose = st.sets(st.integers(1, top), max_size=12)
    several = st.lists(spans, max_size=3).map(lambda parts: set[int]().union(*parts))
    return st.one_of(loose, spans, several, st.tuples(loose, spans).map(lambda p: p[0] ^ p[1]))


some_ranges = seq_sets().map(flatten)
asked_ranges = st.one_of(
    st.just((1, 1 << 20)),
    st.integers(2, 12).map(lambda hi: (1, hi)),
    st.integers(1, 12).map(lambda lo: (lo, lo + 1)),
    seq_sets(14).map(flatten),
)
"""Ranges that anti-entropy requests: everything, a prefix, one seq, or scattered seqs."""

Entry = tuple[str, str, int, Extra]
Canonical = dict[NodeId, tuple[Ranges, frozenset[Entry]]]


def entries(of: MemberSet, owner: NodeId) -> frozenset[Entry]:
    """Return every live entry, declarations included, using only public methods."""
    return frozenset(
        (channel, client, seq, of.attributes(owner, seq))
        for channel in of.channels_of(owner)
        for client, seq in of.clients(owner, channel).items()
    )


def canonical(of: MemberSet) -> Canonical:
    """Return the whole state of a set in a comparable form."""
    return {owner: (of.seen(owner), entries(of, owner)) for owner in sorted(of.owners())}


def check_indexes(of: MemberSet) -> None:
    """Run `check()` and verify the channel index. Detached owners must have been swept."""
    of.check()
    expected = {
        (channel, owner): dict(of.clients(owner, channel))
        for owner in of.owners()
        for channel in of.channels_of(owner)
    }
    shown = {
        (channel, owner): dict(members)
        for channel in channel_names(of)
        for owner, members in of.by_owner(channel).items()
    }
    assert shown == expected
    assert set(channel_names(of)) == {channel for channel, _ in expected}


def channel_names(of: MemberSet) -> list[str]:
    """Return the channels in the set's index over all owners."""
    return list(of._by_channel)


def restricted(delta: Delta, ranges: Ranges) -> Delta:
    """Return the part of `delta` in `ranges`."""
    kept = intersection(delta.ranges, ranges)
    entries: dict[str, dict[str, int]] = {}
    extras: dict[int, Extra] = {}
    for channel, clients in delta.entries.items():
        for client, seq in clients.items():
            if contains(kept, seq):
                entries.setdefault(channel, {})[client] = seq
                if seq in delta.extras:
                    extras[seq] = delta.extras[seq]
    return Delta(delta.owner, kept, entries, extras)


def absorb(into: MemberSet, *others: MemberSet) -> MemberSet:
    """Return a copy of `into` merged with the whole state of each of `others`."""
    joined = copy.deepcopy(into)
    for other in others:
        for owner in other.owners():
            joined.add_owner(owner)
            joined.merge(other.delta(owner, other.seen(owner)))
    joined.check()
    return joined


@dataclass(frozen=True)
class History:
    """Replicas that wrote and merged some of each other's deltas, and all deltas sent."""

    replicas: dict[NodeId, MemberSet]
    sent: list[Delta]


@st.composite
def histories(draw: st.DrawFn, *, rejoin: bool = True, steps: int = 25) -> History:
    """Generate states with gaps, from writes whose deltas are lost, repeated and reordered.

    Without `rejoin` no client joins twice, so a client never has two seqs.
    """
    replicas = {node: MemberSet(node) for node in REPLICAS}
    for member_set in replicas.values():
        for node in REPLICAS:
            member_set.add_owner(node)
    sent: list[Delta] = []
    serial = 0
    kinds = st.sampled_from(("join", "join", "update", "remove", "receive", "receive", "send"))
    for kind in draw(st.lists(kinds, max_size=steps)):
        at = replicas[draw(nodes)]
        if kind == "join":
            serial += 1
            client = draw(clients) if rejoin else f"c{serial}"
            _, ranges = at.join(
                draw(channels), client, group=draw(groups), meta=draw(metas), traits=draw(traits)
            )
            sent.append(at.delta(at.me, ranges))
        elif kind == "update":
            rows = sorted(at.listing(at.me))
            if rows:
                channel, client, _, _ = draw(st.sampled_from(rows))
                _, ranges = at.join(channel, client, meta=draw(metas), traits=draw(traits))
                sent.append(at.delta(at.me, ranges))
        elif kind == "remove":
            _, ranges = at.remove(owner := draw(nodes), draw(asked_ranges))
            sent.append(at.delta(owner, ranges))
        elif kind == "receive" and sent:
            at.merge(draw(st.sampled_from(sent)))
        elif kind == "send":
            sent.append(at.delta(draw(nodes), draw(asked_ranges)))
    return History(replicas, sent)


def trio() -> dict[str, MemberSet]:
    """Return three empty replicas that know each other."""
    sets: dict[str, MemberSet] = {node: MemberSet(node) for node in REPLICAS}
    for each in sets.values():
        for node in REPLICAS:
            each.add_owner(node)
    return sets


def members(of: MemberSet, channel: str) -> set[tuple[str, str]]:
    """Return the (owner, client) pairs of a channel."""
    return {
        (owner, client) for owner, clients in of.by_owner(channel).items() for client in clients
    }


def join(at: MemberSet, channel: str, client: str, **extra: Any) -> Delta:
    """Let a client join at its owner and return the delta."""
    _, ranges = at.join(channel, client, **extra)
    return at.delta(at.me, ranges)


def remove(at: MemberSet, owner: str, delta: Delta) -> Delta:
    """Remove at one replica what a delta added, and return the delta of the removal."""
    _, ranges = at.remove(delta.owner, delta.ranges)
    return at.delta(delta.owner, ranges)


def sequential_joins() -> tuple[MemberSet, MemberSet, Delta]:
    """Return a set, one that knows its first joins only, and the delta of the next ones.

    They are in known and new channels, and some have ended.
    """
    a, b = MemberSet(A), MemberSet(B)
    b.add_owner(A)
    for client in ("t", "u"):
        b.merge(join(a, "x", client, group="g"))
    first = a.next_seq
    for channel, client in (("x", "v"), ("x", "gone"), ("y", "u"), ("y", DECLARATION), ("z", "u")):
        join(a, channel, client, meta=b"1" if channel == "y" else None)
    a.end("x", "gone")
    return a, b, a.delta(A, (first, a.next_seq))
