"""Routes of a sharded scope, built from known members and otherwise from marks.

The base class covers the members that this node stores: its own, those of full nodes, and those of
followed channels.
"""

from collections.abc import Collection, Iterable

from crdtpubsub._crdt.delta import OwnerChange
from crdtpubsub._crdt.marks import GROUPS, PATTERNS, mark_of
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.messaging.queue_groups import RoundRobin
from crdtpubsub._protocol.engine.messaging.routes import Reachability, Route, Router
from crdtpubsub._protocol.engine.sharding.interests import Interests
from crdtpubsub._protocol.engine.sharding.patterns import SharedPatterns
from crdtpubsub.names import NodeId


class ShardedRouter(Router):
    """A `Router` that also uses marks, and records the channels whose local members changed."""

    # `ShardedState` sets these two afterwards, because they call back into the router.
    interests: Interests  # the marks of the peers
    patterns: SharedPatterns

    def __init__(
        self,
        members: MemberSet,
        cluster: Reachability,
        round_robin: RoundRobin,
        unsynced: Collection[NodeId],
    ) -> None:
        super().__init__(members, cluster, round_robin, unsynced)
        self._channels_of_mark: dict[int, tuple[str, ...]] = {}  # only channels with a cached route
        self.touched: dict[str, None] = {}
        """Channels that clients of this node joined or left: their marks may have to change.
        Every change passes the router, so it collects this for the `Announcer`."""
        self.removed_seqs: list[int] = []
        """Sequence numbers of the local members that were removed, for example by a peer."""

    def broadcast_route(self, channel: str) -> Route:
        """Share no route: a channel without stored members may have marks."""
        return self.route(channel)

    def on_local_change(self, channel: str) -> None:
        """Drop the route of a channel that a local client joined or left, and note the channel."""
        self.touched[channel] = None
        super().on_local_change(channel)

    def on_change(self, change: OwnerChange) -> None:
        """Drop the routes that a change affects, and note the changes of local members."""
        super().on_change(change)
        if change.owner == self.members.me:
            removed = [*change.removed, *change.undeclared]  # `undeclared`: ends of `add_channel`
            for rows in (change.joined, change.updated, removed):
                self.touched.update([(channel, None) for channel, _, _, _ in rows])
            self.touched.update(dict.fromkeys(change.channels))  # bulk joins, which have no rows
            self.removed_seqs += [seq for _, _, seq, _ in removed]

    def marks_changed(self, marks: Iterable[int] | None) -> None:
        """Drop the routes of all channels with these marks; None: all routes."""
        if not self._channels_of_mark:
            return
        if marks is None or PATTERNS in marks:  # a pattern may match any channel
            self.drop_routes()
            return
        for mark in marks:
            for channel in self._channels_of_mark.pop(mark, ()):
                self._drop(channel)

    def drop_routes(self) -> None:
        super().drop_routes()
        self._channels_of_mark.clear()

    def _build(self, channel: str) -> Route:
        """Build the route to the stored members, and add the owners whose members are not stored.

        marked      they have announced the channel's mark, or a matching pattern
        unknown     their marks, patterns or members have not arrived, so they get every message
        unrouted    they may have unknown queue groups here; their messages wait for the members
        """
        if len(self._channels_of_mark) >= 2 * self.ROUTES_MAX:  # each route adds two marks
            self.drop_routes()
        route = self._of_members(channel)
        members_mark = mark_of(channel)
        # Remember the channel under its marks, so that `marks_changed` can drop its route.
        for mark in (members_mark, mark_of(channel, GROUPS)):
            channels = self._channels_of_mark.get(mark, ())
            if channel not in channels:
                self._channels_of_mark[mark] = (*channels, channel)
        marked = set(self.interests.owners(members_mark))
        unknown = {*self.interests.unknown, *self._unsynced}
        if with_patterns := self.interests.owners(PATTERNS):
            subscribed, patterns_unknown = self.patterns.owners(channel, with_patterns)
            marked |= subscribed
            unknown |= patterns_unknown
        unrouted = self.peers_with_unknown_groups(channel)
        # While this node is discovering its cluster, the route must say that more may be found.
        if marked or unknown or unrouted or self._cluster.doubts.keeps_log:
            return self._extended(route, marked, unknown, unrouted)
        return route
