"""What a publisher in a sharded scope waits for, so that it misses no queue group.

The publisher picks the member of each group, so sending to every possible owner is not enough.
It needs the marks of all peers, and then the members of the peers that may have groups.
"""

from __future__ import annotations

from collections.abc import Iterable

from crdtpubsub.crdt.marks import mark_of
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.sharding.follows import Follows
from crdtpubsub.engine.sharding.interests import Interests
from crdtpubsub.names import NodeId

__all__ = ["GroupLookup"]


class GroupLookup:
    """The questions behind `Route.more_groups`.

    A peer that is not known to have a reachable group delays publishers only once, for up to
    `publish_wait_max_s`.
    """

    def __init__(
        self, cluster: Cluster, interests: Interests, follows: Follows, unsynced: Iterable[NodeId]
    ) -> None:
        """`unsynced` is a live view of the full nodes whose members have not arrived yet."""
        self._cluster = cluster
        self._interests = interests
        self._follows = follows
        self._unsynced = unsynced
        self._wait_s = cluster.config.publish_wait_max_s
        self._awaited_since: dict[NodeId, float] = {}

    def forget(self, peer: NodeId) -> None:
        """Drop the state of a peer that left the scope."""
        self._awaited_since.pop(peer, None)

    def awaits_marks(self, now: float) -> bool:
        """Return whether to wait for a peer's first marks, or for a full node's members."""
        peers = self._interests.peers
        unknown = [peer for peer in self._interests.unknown if not peers[peer].too_many]
        since = [
            self._awaited_since.setdefault(peer, now)
            for peer in filter(self._cluster.listed, [*unknown, *self._unsynced])
        ]
        loading = any(peers[peer].loading is not None for peer in unknown)
        return loading or any(now - at < self._wait_s for at in since)

    def awaits_members(self, channel: str, now: float) -> bool:
        """Return whether to follow the channel and wait for a peer that may have groups in it."""
        peers = self._interests.peers
        refused = [peer for peer in self._interests.unknown if peers[peer].too_many]
        owners = self._unanswered(channel, refused)
        waited_s = [self._follows.awaited_s(channel, owner, now) for owner in owners]
        return any(seconds < self._wait_s for seconds in waited_s) or self.misses_group(channel)

    def misses_group(self, channel: str) -> bool:
        """Return whether the first member list still lacks a linked peer that has a group."""
        linked = any(map(self._cluster.link_of, self._unanswered(channel)))
        return linked and not self._follows.complete(channel)

    def _unanswered(self, channel: str, also: Iterable[NodeId] = ()) -> list[NodeId]:
        owners = [*self._interests.owners(mark_of(channel, grouped=True)), *also]
        answered = self._follows.answered(channel)
        return [owner for owner in owners if owner not in answered and self._cluster.listed(owner)]
