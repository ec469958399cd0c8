"""The requested digests of a sharded scope, where a sharded peer's row describes its marks."""

from collections.abc import Sequence

from crdtpubsub._crdt.intervals import top
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.antientropy import AntiEntropy
from crdtpubsub._protocol.engine.replication.digest_answers import DigestAnswers
from crdtpubsub._protocol.engine.sharding.follows import Follows
from crdtpubsub._protocol.engine.sharding.interests import Interests
from crdtpubsub._protocol.wire.messages import DigestEntry
from crdtpubsub.names import NodeId


class ShardedAnswers(DigestAnswers):
    def __init__(
        self, gossip: AntiEntropy, cluster: Cluster, interests: Interests, follows: Follows
    ) -> None:
        super().__init__(gossip, cluster)
        self._interests = interests
        self._follows = follows

    def on_answer_ahead(self, peer: NodeId, stamp: int, rows: Sequence[DigestEntry]) -> None:
        if peer in self._interests.peers:  # the version in its row covers all its changes
            self.on_answer(peer, stamp, rows, equal=False)
        else:
            super().on_answer_ahead(peer, stamp, rows)

    def covers(self, peer: NodeId, row: DigestEntry) -> bool:
        if (known := self._interests.peers.get(peer)) is None:
            return super().covers(peer, row)
        version = top(row.ranges) - 1  # version 7 is written as the range (1, 8)
        return known.version >= version and self._follows.is_current(row.owner, version)
