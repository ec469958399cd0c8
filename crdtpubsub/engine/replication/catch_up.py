"""The changes that a returning peer gets ahead of the messages that were held for it.

A message with `after=` carries the changes of a small token. Otherwise its publisher waits for the
connected peers, and skips the others. Anti-entropy would repair those only after the message.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Final

from crdtpubsub.crdt.intervals import EMPTY, Ranges, intersection, union
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.crdt.token import TOKEN_NUMBERS_MAX, Writes
from crdtpubsub.names import NodeId

MEMBERS_MAX: Final = 65_536
"""Members for one new link, since they are read under the lock. Anti-entropy repairs the rest."""


class CatchUp:
    """The changes of one scope that publishers could not wait for, until each peer confirms."""

    def __init__(self, members: MemberSet) -> None:
        self._members = members
        self._owed: dict[NodeId, dict[NodeId, Ranges]] = {}  # by peer and owner

    def add(self, peer: NodeId, writes: Iterable[Writes]) -> None:
        owed = self._owed.setdefault(peer, {})
        for part in writes:
            if seqs := intersection(part.seqs, self._members.seen(part.owner)):
                seqs = union(owed.get(part.owner, EMPTY), seqs)
                owed[part.owner] = seqs if len(seqs) <= TOKEN_NUMBERS_MAX else (seqs[0], seqs[-1])

    def confirm(self, peer: NodeId) -> None:
        self._owed.pop(peer, None)

    def retain(self, peers: Container[NodeId]) -> None:
        """Forget all other peers."""
        self._owed = {peer: owed for peer, owed in self._owed.items() if peer in peers}

    def ranges(self, peer: NodeId, also: Mapping[NodeId, Ranges]) -> dict[NodeId, Ranges]:
        """Return, by owner, what is owed to `peer` and the ranges in `also`, within the limit."""
        members, owed = self._members, self._owed.get(peer, {})
        owners = sorted(filter(members.holds, {*owed, *also}))
        wanted = {x: union(owed.get(x, EMPTY), also.get(x, EMPTY)) for x in owners}
        return {x: members.prefix(x, wanted[x], MEMBERS_MAX // len(owners)) for x in owners}
