"""Routes of a sharded scope, built from known members and otherwise from marks."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from crdtpubsub.crdt.delta import Change
from crdtpubsub.crdt.marks import GROUPS, PATTERNS, mark_of
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.messaging.queue_groups import RoundRobin
from crdtpubsub.engine.messaging.routes import Route, Router
from crdtpubsub.engine.replication.unsynced import Unsynced
from crdtpubsub.engine.sharding.follows import Follows
from crdtpubsub.engine.sharding.interests import Interests
from crdtpubsub.engine.sharding.patterns import SharedPatterns
from crdtpubsub.names import NodeId


class ShardedRouter(Router):
    """A `Router` that also uses marks, and records the channels whose local members changed."""

    interests: Interests  # set after construction, because the two refer to each other
    follows: Follows
    patterns: SharedPatterns

    def __init__(
        self,
        members: MemberSet,
        cluster: Cluster,
        round_robin: RoundRobin,
        unsynced: Collection[NodeId],
    ) -> None:
        super().__init__(members, cluster, round_robin, unsynced)
        self._of_mark: dict[int, tuple[str, ...]] = {}  # channels with a route
        self.touched: dict[str, None] = {}
        """Channels that clients of this node joined or left: their marks may have to change."""
        self.ended: list[int] = []
        """Sequence numbers of local memberships and declarations that other nodes removed."""

    def forget(self, channel: str) -> None:
        """As `Router.forget`, of a channel that a client of this node joined or left."""
        self.touched[channel] = None
        super().forget(channel)

    def changed(self, change: Change) -> None:
        super().changed(change)
        if change.owner == self.members.me:
            ended = [*change.removed, *change.undeclared]
            for rows in (change.joined, change.updated, ended):
                self.touched.update([(row[0], None) for row in rows])
            self.touched.update(dict.fromkeys(change.channels))
            self.ended += [row[2] for row in ended]

    def marks_changed(self, marks: Iterable[int] | None) -> None:
        """Drop the routes of all channels with these marks; None: all routes."""
        if not self._of_mark:
            return
        if marks is None or PATTERNS in marks:
            self.clear()
            return
        for mark in marks:
            for channel in self._of_mark.pop(mark, ()):
                self.routes.pop(channel, None)

    def clear(self) -> None:
        super().clear()
        self._of_mark.clear()

    def _build(self, channel: str) -> Route:
        """Add two kinds of owners to those whose members this node stores.

        `marked` owners have announced members or a matching pattern. `unknown` owners have
        announced nothing yet, and get every message.
        """
        if len(self._of_mark) >= 2 * self.ROUTES_MAX:
            self.clear()
        route = self._of_members(channel)
        marks = mark_of(channel), mark_of(channel, GROUPS)
        for mark in marks:
            if channel not in (channels := self._of_mark.get(mark, ())):
                self._of_mark[mark] = (*channels, channel)
        marked = set(self.interests.owners(marks[0]))
        # A peer whose marks or members have not arrived may have members in any channel.
        unknown = {*self.interests.unknown, *self._unsynced}
        if with_patterns := self.interests.owners(PATTERNS):
            subscribed, pending = self.patterns.owners(channel, with_patterns)
            marked |= subscribed
            unknown |= pending
        # Choosing a member of a queue group needs the members, which only a follow brings.
        grouped = {*self.interests.owners(marks[1]), *self.interests.unknown, *self._unsynced}
        more_groups = any(map(self._is_visible, grouped - self.follows.answered(channel)))
        if marked or unknown or self._cluster.discovering:
            route = self._extended(route, marked, unknown)
        return replace(route, more_groups=True) if more_groups else route


# What a publisher in a sharded scope waits for, so that it misses no queue group.
#
# The publisher picks the member of each group, so sending to every possible owner is not enough.
# It needs the marks of all peers, and then the members of the peers that may have groups.


class GroupLookup:
    """The questions behind `Route.more_groups`.

    A peer that is not known to have a reachable group delays publishers only once, for up to
    `publish_wait_max_s`.
    """

    def __init__(
        self, cluster: Cluster, interests: Interests, follows: Follows, unsynced: Unsynced
    ) -> None:
        self._cluster = cluster
        self._interests = interests
        self._follows = follows
        self._unsynced = unsynced
        self._wait_s = cluster.config.publish_wait_max_s
        self._awaited_since: dict[NodeId, float] = {}

    def forget(self, peer: NodeId) -> None:
        self._awaited_since.pop(peer, None)

    def awaits_marks(self, now: float) -> bool:
        """Return whether to wait for a peer's first marks, or for a full node's members."""
        peers = self._interests.peers
        unknown = [peer for peer in self._interests.unknown if not peers[peer].too_many]
        awaited = [
            peer
            for peer in (*unknown, *self._unsynced.peers)
            if self._cluster.is_visible(peer) and not self._unsynced.has_no_groups(peer)
        ]
        since = [self._awaited_since.setdefault(peer, now) for peer in awaited]
        loading = any(peer in peers and peers[peer].loading is not None for peer in awaited)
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
        owners = [*self._interests.owners(mark_of(channel, GROUPS)), *also]
        answered = self._follows.answered(channel)
        return [
            owner for owner in owners if owner not in answered and self._cluster.is_visible(owner)
        ]
