"""The reference model of membership, built from the operations that a simulation performs.

It records which joins and removals have happened, and so which members all nodes must list in the
end. A set of sequence numbers is a bit mask: 0b0110 stands for the numbers 1 and 2.

An *Exit* is the notice that a client gets when anyone else has ended its membership. These events
set the bit of a join in the masks of `OwnerHistory`:

    the client joins                             added
    the client leaves, or its scope closes       removed, own_end
    anyone else removes the client               removed, by_others
    the client gets the Exit for that            own_end
    the last node that knew a removal loses it   doubtful
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from crdtpubsub.names import DECLARATION, NodeId

Key = tuple[str, str]
"""`(channel, client)`."""


def bits(mask: int) -> Iterator[int]:
    """Yield the sequence numbers in a bit mask, in ascending order."""
    while mask:
        lowest_bit = mask & -mask
        yield lowest_bit.bit_length() - 1
        mask ^= lowest_bit


def has_bit(mask: int, seq: int) -> bool:
    return bool(mask & (1 << seq))


@dataclass(slots=True)
class OwnerHistory:
    """All joins of one process in one scope, as bit masks: bit n is sequence number n.

    This is the textbook set with tombstones (Shapiro et al., 2011). It needs too much memory for
    production, but is easy to verify.
    """

    added: int = 0
    removed: int = 0
    by_others: int = 0  # the client must get exactly one Exit for each of these
    own_end: int = 0  # the owner knows that these have ended, so they cannot reappear
    doubtful: int = 0  # these may reappear, unless they are in `own_end`
    keys: dict[int, Key] = field(default_factory=dict)  # of each join, by sequence number
    mine: dict[Key, int] = field(default_factory=dict)  # the joins that the owner still has

    def record_join(self, seq: int, key: Key) -> None:
        self.added |= 1 << seq
        self.keys[seq] = key
        self.mine[key] = seq

    def is_declaration(self, seq: int) -> bool:
        """Return whether this join has added a channel, and no client."""
        _channel, client = self.keys[seq]
        return client == DECLARATION

    def certain(self) -> int:
        """Return the mask of joins that must be live after convergence."""
        return self.added & ~self.removed

    def possible(self) -> int:
        """Return the mask of joins that may be live after convergence."""
        return self.certain() | (self.doubtful & ~self.own_end)


class Journal:
    """The histories of all processes in all scopes."""

    def __init__(self) -> None:
        self.histories = defaultdict[tuple[str, NodeId], OwnerHistory](OwnerHistory)
        self.knows: dict[tuple[str, NodeId], dict[NodeId, int]] = {}
        """The removals that each node knows: (scope, observer) -> owner -> mask."""

    def history(self, scope: str, node: NodeId) -> OwnerHistory:
        """Return the history of a process, creating it on first use."""
        return self.histories[scope, node]

    def removal(self, scope: str, node: NodeId, seqs: int) -> None:
        """Record that someone other than the clients has removed the joins in the mask `seqs`."""
        history = self.history(scope, node)
        history.removed |= seqs
        history.by_others |= seqs

    def own_removal(self, scope: str, node: NodeId, key: Key) -> None:
        """Record that a client has left by itself."""
        history = self.history(scope, node)
        seq = history.mine.pop(key, None)
        if seq is not None:
            history.removed |= 1 << seq
            history.own_end |= 1 << seq

    def closed(self, scope: str, node: NodeId) -> None:
        """Record that a process closed a scope, which ends all its memberships there."""
        history = self.history(scope, node)
        history.removed |= history.added
        history.own_end |= history.added
        history.mine.clear()

    def exit(self, scope: str, node: NodeId, key: Key) -> str | None:
        """Record an Exit; return a description of the violation if no Exit was due."""
        history = self.history(scope, node)
        seq = history.mine.pop(key, None)
        if seq is None:
            return f"Exit of {key}, which is no member (twice, or after its own leave)"
        if not has_bit(history.by_others, seq):
            return f"Exit of {key}, seq {seq}, which nobody removed"
        history.own_end |= 1 << seq
        return None

    def forgets(self, scope: str, observer: NodeId, owner: NodeId | None = None) -> None:
        """Record that `observer` has lost its state of `owner`, or with None, of all owners.

        That happens when it purges the owner, or stops. The removals that no other node knows
        become doubtful.
        """
        known = self.knows.get((scope, observer), {})
        owners = list(known) if owner is None else [owner]
        for about in owners:
            only_known_here = known.pop(about, 0)
            for (other_scope, other), theirs in self.knows.items():
                if other_scope == scope and other != observer:
                    only_known_here &= ~theirs.get(about, 0)
            self.history(scope, about).doubtful |= only_known_here

    def exits_due(self, scope: str, node: NodeId) -> int:
        """Return the mask of removed joins whose Exit is missing. Call after convergence."""
        history = self.history(scope, node)
        clients = sum(1 << seq for seq in history.keys if not history.is_declaration(seq))
        return history.by_others & ~history.doubtful & ~history.own_end & clients
