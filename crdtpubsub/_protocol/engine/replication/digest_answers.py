"""The digests that peers have sent on request. `met` and `converged` wait for them."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from crdtpubsub._crdt.intervals import count, difference
from crdtpubsub._protocol.engine.effects import Answered
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.antientropy import AntiEntropy
from crdtpubsub._protocol.wire.messages import DigestEntry
from crdtpubsub.names import NodeId


class Answer(NamedTuple):
    """The result of comparing this node's members with a digest that it requested from a peer."""

    stamp: int  # the number of that request; later requests have higher ones
    equal_stamp: int  # the last `stamp` at which both nodes had the same members, or 0
    ahead: list[DigestEntry]  # the peer's rows with changes that this node still lacked


_NO_ANSWER: Final = Answer(stamp=0, equal_stamp=0, ahead=[])


class DigestAnswers:
    def __init__(self, gossip: AntiEntropy, cluster: Cluster) -> None:
        self._gossip = gossip
        self._members = gossip.members
        self._cluster = cluster
        self.latest: dict[NodeId, Answer] = {}

    def on_answer(
        self, peer: NodeId, stamp: int, rows: Sequence[DigestEntry], *, equal: bool
    ) -> None:
        """Record a requested digest, and wake the caller that waits for it.

        `equal` is whether the digest matches this node's members. An unequal digest is ignored if
        the peer's row about itself shows that a change was lost. The digest exchange repairs that
        loss, and the waiting caller repeats its request.
        """
        last = self.latest.get(peer, _NO_ANSWER)
        if equal:
            answer = Answer(stamp, equal_stamp=max(stamp, last.equal_stamp), ahead=[])
        elif all(self._is_current(row) for row in rows if row.owner == peer):
            ahead = [row for row in rows if not self.covers(peer, row)]
            answer = Answer(stamp, last.equal_stamp, ahead)
        else:
            return
        if stamp < last.stamp:  # the answer to a later request has overtaken this one
            answer = last._replace(equal_stamp=answer.equal_stamp)
        self.latest[peer] = answer
        self._cluster.out.append(Answered(self._gossip.scope, peer))

    def on_answer_ahead(self, peer: NodeId, stamp: int, rows: Sequence[DigestEntry]) -> None:
        """Record a digest that has overtaken messages, unless it has overtaken a change too."""
        if all(row == self._gossip.entry(peer) for row in rows if row.owner == peer):
            self.on_answer(peer, stamp, rows, equal=False)

    def _is_current(self, own_row: DigestEntry) -> bool:
        """Return False if an owner's row about itself shows that this node has lost a change.

        An owner sends its changes ahead of its digest, so they should be here. The row shows a loss
        if it has a join that is missing here, or if only its checksum differs. A different `count`
        is left to `covers`.
        """
        mine = self._gossip.entry(own_row.owner)
        if mine.ranges == own_row.ranges and mine.count == own_row.count:
            return mine.sum == own_row.sum
        if not self._members.holds(own_row.owner):
            return True
        return not difference(own_row.ranges, mine.ranges)

    def covers(self, peer: NodeId, row: DigestEntry) -> bool:
        """Return whether this node has the joins in a peer's row, and as many removals among them.

        Unlike equality, this stays true while the members change further.
        """
        del peer
        members = self._members
        owner = row.owner
        if not (members.holds(owner) and self._cluster.is_visible(owner)):
            return True  # this node lists no members of that owner
        seen = members.seen(owner)
        if difference(row.ranges, seen):
            return False  # a join is missing
        # The removals are here if at most `row.count` members are live within the row's ranges.
        # Try an upper bound first, because counting them costs time.
        if min(members.size(owner), count(row.ranges)) <= row.count:
            return True
        _, joined_later = members.live(owner, difference(seen, row.ranges))
        return members.size(owner) - len(joined_later) <= row.count

    def forget(self, peer: NodeId) -> None:
        self.latest.pop(peer, None)
