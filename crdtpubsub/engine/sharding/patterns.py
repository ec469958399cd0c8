"""Patterns in a sharded scope: all nodes know those that clients of others subscribe to.

They are few, and a publication to any channel may match them. So they are followed always: as the
members of one channel, which has the second name of the scope, and whose members are the patterns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from crdtpubsub.crdt.followed import Followed
from crdtpubsub.crdt.intervals import from_seqs
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.crdt.patterns import Patterns
from crdtpubsub.engine.sharding.follows import Followers, Follows
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import Follow, Members

__all__ = ["SharedPatterns"]


class SharedPatterns:
    """The patterns of this node, and those that others have told it."""

    def __init__(
        self,
        me: NodeId,
        scope: str,
        part: int,
        owners: Callable[[], Iterable[NodeId]],
        send: Callable[[Iterable[NodeId], Follow | Members], None],
    ) -> None:
        """`scope` is the second name of the scope; `owners` are the linked peers with patterns."""
        self._scope = scope
        self._mine = MemberSet(me)
        self._changed: list[int] = []
        self._followers = Followers(scope, self._mine, part, send)
        self._theirs = Followed(me)
        self._known = Patterns()
        self._follows = Follows(
            scope,
            self._theirs,
            lambda _channel: owners(),
            lambda node_id, ask: send([node_id], ask),
        )

    def __bool__(self) -> bool:
        """Whether a client of this node subscribes to one."""
        return bool(self._mine.clients(self._mine.me, self._scope))

    # ---------------------------------------------------------------- mine

    def put(self, pattern: str, *, subscribed: bool) -> bool:
        """Note whether a client of this node subscribes to it; return whether that is new."""
        if subscribed:
            number = self._mine.add(self._scope, pattern)
        else:
            number = self._mine.end(self._scope, pattern)
        if number:
            self._changed.append(number)
        return bool(number)

    def tell(self, now: float) -> None:
        """Tell the others what changed."""
        if self._changed:
            changed, self._changed = from_seqs(self._changed), []
            self._followers.tell((self._scope,), changed, now)

    def take_follow(self, asked: Follow, sender: NodeId, now: float) -> None:
        """Tell a peer all patterns of this node."""
        self._followers.take(asked, sender, now)

    # ---------------------------------------------------------------- those of others

    def owners(self, channel: str, among: Iterable[NodeId]) -> tuple[set[NodeId], set[NodeId]]:
        """Return who of these subscribes to a pattern that matches, and who has told none yet."""
        matching = self._known.matching(channel) if self._known else ()
        subscribed, untold = set[NodeId](), set[NodeId]()
        for node_id in among:
            patterns = self._theirs.clients(node_id, self._scope)
            if not patterns:
                untold.add(node_id)
            elif any(pattern in patterns for pattern in matching):
                subscribed.add(node_id)
        return subscribed, untold

    def look_again(self, now: float) -> None:
        """Peers with patterns came or went."""
        self._follows.follow(self._scope, now)
        self._follows.look_again((self._scope,))

    def take(self, told: Members, sender: NodeId, now: float) -> bool:
        """Take in what a peer tells; return whether routes may differ now."""
        change = self._follows.take(told, sender, now)
        if change is None:
            return False
        for _, pattern, _, _ in change.joined:
            self._known.touch(pattern)
        self._drop_unused([row[1] for row in change.removed])
        return bool(change)

    def forget(self, node_id: NodeId) -> None:
        """That peer is gone."""
        theirs = [*self._theirs.clients(node_id, self._scope)]
        self._followers.forget(node_id)
        self._follows.forget(node_id)
        self._theirs.drop(node_id)
        self._drop_unused(theirs)

    def _drop_unused(self, patterns: Iterable[str]) -> None:
        used = self._theirs.by_owner(self._scope).values()
        for pattern in patterns:
            if not any(pattern in clients for clients in used):
                self._known.forget(pattern)

    # ---------------------------------------------------------------- time

    @property
    def busy(self) -> bool:
        """Whether a long list is being told."""
        return self._followers.busy

    def next_deadline(self) -> float:
        """Return when `tick` has something to do."""
        return self._follows.next_deadline()

    def tick(self, now: float) -> None:
        """Ask again, now and then."""
        if self._followers.busy:
            self._followers.work()
        if now >= self._follows.next_deadline():
            self._follows.tick(now, lambda _channel: True)
