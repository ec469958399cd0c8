"""What travels between sets, and what a merge says it changed."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from crdtpubsub.crdt.intervals import Ranges, intersection, pairs
from crdtpubsub.light import light
from crdtpubsub.names import NodeId

__all__ = ["GAP", "HIDDEN", "PATTERN", "PLAIN", "UNLISTED", "Change", "Delta", "Extra", "MemberRow"]

Extra = tuple[int, str, bytes]
"""`(version, queue group, packed metadata)` of a membership."""

PLAIN: Final[Extra] = (0, "", b"")
"""The extra of nearly every membership; it is not stored."""

HIDDEN: Final = b"\xde\x00\x01\xa7visible\xc2"
"""The metadata of a member that gets messages and is not listed.

It unpacks to `{"visible": False}`, but is written as a map of 16 bits, which no packer does for one
key: no metadata of a user are equal to it. So the mark travels in a field that nodes without this
feature pass on; they list such a member, with these metadata.
"""

PATTERN: Final = b"\xde\x00\x01\xa7pattern\xc3"
"""The same of a member whose channel is a pattern: it gets the messages of all that match."""

UNLISTED: Final = frozenset((HIDDEN, PATTERN))
"""Members with these metadata are in no list. A membership keeps such a mark until it ends."""

GAP: Final = 4
"""To look whether a membership ends here takes up to a quarter of what it takes to add one."""

PARTS_MAX: Final = 256
"""A node that has run for months leaves gaps of millions, in which nothing is live anywhere."""

MemberRow = tuple[str, str, int, Extra]
"""`(channel, client id, seq, extra)`: one membership of an owner that is known from context."""


@light
class Delta:
    """Owner `owner`, some births, and *every* one of them that is live.

    A birth inside `ranges` and not in `entries` was removed: that is the only way to say so.
    Whoever sends a delta has seen all births of its runs. A cut of a delta is a delta.
    """

    owner: NodeId
    ranges: Ranges
    entries: dict[str, dict[str, int]]  # channel -> client id -> birth, all inside `ranges`
    extras: dict[int, Extra] = field(default_factory=dict)  # only what is not PLAIN

    def seqs(self) -> Iterator[int]:
        """The live births named here, in no particular order."""
        for clients in self.entries.values():
            yield from clients.values()

    def cut(self, ranges: Ranges) -> Delta:
        """The same statement about fewer births."""
        kept = intersection(self.ranges, ranges)
        entries: dict[str, dict[str, int]] = {}
        extras: dict[int, Extra] = {}
        for channel, clients in self.entries.items():
            for client, seq in clients.items():
                if any(lo <= seq < hi for lo, hi in pairs(kept)):
                    entries.setdefault(channel, {})[client] = seq
                    if seq in self.extras:
                        extras[seq] = self.extras[seq]
        return Delta(self.owner, kept, entries, extras)

    def slices(self, seqs_max: int) -> Iterator[Delta]:
        """The same statement in parts of at most `seqs_max` live births, lowest first.

        Nor is a part wider than `GAP` times as many, unless these were more than `PARTS_MAX`: each
        number without a member may be that of one which ends here. Merged one after the other they
        change what the whole would; between two of them a caller who waits for the lock may go
        first.
        """
        count, width = sum(map(len, self.entries.values())), self.width
        wide = max(GAP * seqs_max, width // PARTS_MAX + 1)
        if count <= seqs_max and width <= wide:
            yield self
            return
        rows = sorted(
            (seq, channel, client)
            for channel, clients in self.entries.items()
            for client, seq in clients.items()
        )
        at, lower, end = 0, self.ranges[0], self.ranges[-1]
        while lower < end:
            upper = min(lower + wide, end)
            beyond = bisect_left(rows, (upper,), at)
            if beyond - at > seqs_max:
                beyond = at + seqs_max
                upper = rows[beyond][0]
            if ranges := intersection(self.ranges, (lower, upper)):
                entries: dict[str, dict[str, int]] = {}
                for seq, channel, client in rows[at:beyond]:
                    entries.setdefault(channel, {})[client] = seq
                extras = {b: self.extras[b] for b, _, _ in rows[at:beyond] if b in self.extras}
                yield Delta(self.owner, ranges, entries, extras)
            at, lower = beyond, upper

    @property
    def width(self) -> int:
        """How many numbers lie between its first and its last."""
        return self.ranges[-1] - self.ranges[0] if self.ranges else 0


@dataclass(slots=True)
class Change:
    """What a write or a merge did to the memberships of one owner. Declarations are not here."""

    owner: NodeId
    joined: list[MemberRow] = field(default_factory=list)
    removed: list[MemberRow] = field(default_factory=list)
    updated: list[MemberRow] = field(default_factory=list)
    channels: list[str] = field(default_factory=list)
    """Where others joined, who are not in `joined` since nobody is told: see `MemberSet.told`."""
    seqs_met: int = 0
    """How often a newer birth took the place of an older one of the same client."""
    touched: bool = False
    """Whether anything at all is different now: memberships, declarations or births seen."""

    def __bool__(self) -> bool:
        return bool(self.joined or self.removed or self.updated or self.channels)
