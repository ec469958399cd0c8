"""Pattern subscriptions in a sharded scope, which are replicated to all nodes by name.

Any publication may match a pattern. So every node permanently follows a pseudo-channel at each peer
that has patterns. Its members are that peer's patterns, each stored in the place of a client id,
and `follows.py` transfers them like any member list. For example:

    a client of B subscribes to "room.*"    B adds the member "room.*" to its pseudo-channel
    B announces the mark for patterns       A learns that B has some, and sends B every publication
    A follows the pseudo-channel at B       B answers with its list
    A has the list                          A sends B only the publications that match "room.*"
"""

from collections.abc import Callable, Iterable

from crdtpubsub._crdt.followed import Followed
from crdtpubsub._crdt.intervals import from_seqs
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._crdt.patterns import Patterns
from crdtpubsub._protocol.engine.sharding.follows import Followers, Follows
from crdtpubsub._protocol.wire.messages import Follow, Members
from crdtpubsub.names import NodeId


class SharedPatterns:
    """The patterns of this node and of its sharded peers."""

    def __init__(
        self,
        members: MemberSet,
        scope: str,
        part_size: int,
        owners: Callable[[], Iterable[NodeId]],
        send: Callable[[Iterable[NodeId], Follow | Members], None],
        *,
        changed: Callable[[Iterable[str] | None], object],
    ) -> None:
        """Start with no patterns.

        `scope` is the scope's second name, "marks:<hash>", which only sharded nodes use in their
        records. `owners` returns the linked peers with patterns. `changed` is called with the
        channels whose routes may have changed, or None for all.
        """
        self._channel = scope  # the pseudo-channel has that name too
        # The local patterns have their own sequence numbers, which must not repeat after the scope
        # is closed and reopened. `members.next_seq` continues across a reopening. It is above all
        # earlier numbers of patterns, because each new pattern also uses a number in `members`.
        self._own_patterns = MemberSet(members.me, first_seq=members.next_seq)
        self._unannounced: list[int] = []  # the seqs of added and removed patterns
        self.followers = Followers(scope, self._own_patterns, part_size=part_size, send=send)

        self._peer_patterns = Followed(members.me)
        self._matcher = Patterns()
        self._matcher.changed = changed
        self._follows = Follows(scope, self._peer_patterns, owners_of=lambda _: owners(), send=send)

    def __bool__(self) -> bool:
        """Return whether a local client subscribes to any pattern."""
        return bool(self._own_patterns.clients(self._own_patterns.me, self._channel))

    # ---------------------------------------------------------------- local patterns

    def put(self, pattern: str, *, subscribed: bool) -> bool:
        """Record whether a local client subscribes to the pattern; return whether that changed."""
        if subscribed:
            seq = self._own_patterns.add(self._channel, pattern)
        else:
            seq = self._own_patterns.end(self._channel, pattern)
        if seq:  # 0 if nothing has changed
            self._unannounced.append(seq)
        return bool(seq)

    def announce(self, now: float) -> None:
        """Send the changed patterns to followers."""
        if self._unannounced:
            changed = from_seqs(self._unannounced)
            self._unannounced = []
            self.followers.announce((self._channel,), changed, now)

    # ---------------------------------------------------------------- remote patterns

    def owners(self, channel: str, among: Iterable[NodeId]) -> tuple[set[NodeId], set[NodeId]]:
        """Return two subsets of `among`, the peers that have announced patterns.

        The first has the peers with a pattern that matches `channel`. The second has those whose
        patterns are unknown.
        """
        matching = self._matcher.matching(channel) if self._matcher else ()
        subscribed: set[NodeId] = set()
        unknown: set[NodeId] = set()
        for node_id in among:
            patterns = self._peer_patterns.clients(node_id, self._channel)
            if any(pattern in patterns for pattern in matching):
                subscribed.add(node_id)
            elif self._is_unknown(node_id):
                unknown.add(node_id)
        return subscribed, unknown

    def refresh(self, now: float) -> None:
        """Schedule a request to any new peer that has patterns."""
        self._follows.follow(self._channel, now)  # only the first call starts the follow
        self._follows.recheck_owners((self._channel,))

    def ask_again(self, peer: NodeId) -> None:
        """Treat the peer's patterns as unknown, and ask for them again.

        Call this if this node may have missed changes: frames of the peer were lost, or the peer
        may have reopened the scope.
        """
        if peer in self._follows.answered(self._channel):
            self._matcher.changed(None)  # drops all routes
            self._follows.forget(peer)  # discards the fact that the peer has answered
            self._follows.recheck_owners((self._channel,))

    def take(self, record: Members, sender: NodeId, now: float) -> None:
        """Merge a peer's patterns."""
        was_unknown = self._is_unknown(sender)
        change = self._follows.take(record, sender, now)
        if change is None:
            return
        # An added and a removed pattern both change the routes of the channels that they match.
        for _, pattern, _, _ in (*change.joined, *change.removed):  # in the place of the client id
            self._matcher.touch(pattern)  # drops those routes, and adds the pattern if it is new
        self._drop_unused([pattern for _, pattern, _, _ in change.removed])
        # A peer with unknown patterns gets every publication, so this changes all routes.
        if self._is_unknown(sender) != was_unknown:
            self._matcher.changed(None)

    def _is_unknown(self, peer: NodeId) -> bool:
        """Return whether this node's list of a peer's patterns is missing or empty.

        An empty list may be older than the peer's announcement that it has patterns. So it does not
        count as an answer.
        """
        answered = peer in self._follows.answered(self._channel)
        return not (answered and self._peer_patterns.clients(peer, self._channel))

    def forget(self, node_id: NodeId) -> None:
        theirs = [*self._peer_patterns.clients(node_id, self._channel)]
        self.followers.forget(node_id)
        self._follows.forget(node_id)
        self._peer_patterns.drop(node_id)
        self._drop_unused(theirs)

    def _drop_unused(self, patterns: Iterable[str]) -> None:
        """Stop matching those of `patterns` that no peer has any more."""
        patterns_by_peer = self._peer_patterns.by_owner(self._channel)
        for pattern in patterns:
            if not any(pattern in of_peer for of_peer in patterns_by_peer.values()):
                self._matcher.forget(pattern)

    # ---------------------------------------------------------------- time

    def next_deadline(self) -> float:
        return self._follows.next_deadline()

    def tick(self, now: float) -> None:
        """Send the next part of a pattern list, and the requests that are due."""
        self.followers.expire(now)
        if self.followers.busy:
            self.followers.work()
        if now >= self._follows.next_deadline():
            self._follows.tick(now, wanted=lambda _: True)  # this follow never expires
