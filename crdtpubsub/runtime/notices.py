"""The notices of a node to its operator, and the bounded feeds in which they wait to be read.

Events that a peer or a publisher can cause a thousand times a second are counted under the lock.
A notice with their number is posted at most once a second for each peer or client that causes them:
the sum over all notices is exact.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from weakref import ref

from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.names import NodeId
from crdtpubsub.native import RLock, owner_check
from crdtpubsub.runtime.feed import Feed
from crdtpubsub.runtime.limits import LimitReached

__all__ = [
    "REFUSED",
    "Claimed",
    "Gap",
    "LimitReached",
    "Lost",
    "Missed",
    "NameShared",
    "Notice",
    "NoticeBoard",
    "NoticeFeed",
    "PeerDown",
    "PeerLeft",
    "PeerUp",
    "Refused",
    "Rejected",
    "SlowConsumer",
    "SlowWatcher",
    "Tallies",
    "Unanswered",
]

FEED_MAX: Final = 1024
"""The capacity of one feed. On overflow the oldest notices are dropped; `Missed` counts them."""

QUIET_S: Final = 1.0
"""The shortest time between two notices of the same kind about the same peer or client."""

TALLIES_MAX: Final = 4096
"""Peers and clients that are counted separately; the events of all others are reported together."""


@dataclass(frozen=True, slots=True)
class PeerUp:
    """A node is visible from now on: it was met for the first time, or is back after it was down.

    Its members are visible again with it; they need not join again.

    Attributes:
        node: its node id.
        name: its name.
        endpoint: the endpoint that other nodes dial.

    Do: nothing; or send it again the messages that it must not have missed.
    """

    node: NodeId
    name: str
    endpoint: str


@dataclass(frozen=True, slots=True)
class PeerDown:
    """A node does not answer, neither directly nor through other nodes.

    Its members are hidden until it answers again. Other nodes may still reach it: a broken network
    looks the same as a dead process.

    Attributes:
        node: its node id.
        name: its name.
        endpoint: the endpoint that other nodes dial.

    Do: check that process and the network to it. This node keeps trying to reconnect; no data is
    removed.
    """

    node: NodeId
    name: str
    endpoint: str


@dataclass(frozen=True, slots=True)
class PeerLeft:
    """A node was closed. Its members are gone for good.

    Attributes:
        node: its node id.
        name: its name.
        endpoint: the endpoint that other nodes dialled.

    Do: nothing.
    """

    node: NodeId
    name: str
    endpoint: str


@dataclass(frozen=True, slots=True)
class NameShared:
    """Two running nodes have the same name. They work as two separate nodes.

    Attributes:
        node: the node id of the one that was met last.
        about: the node id of the other one, and the name.

    Do: give them different names if people or programs tell them apart by name.
    """

    node: NodeId
    about: str


@dataclass(frozen=True, slots=True)
class Unanswered:
    """An endpoint accepts connections but never answers, or its host name cannot be resolved.

    Usually the other node cannot connect to the endpoint that this node advertises, or it belongs
    to another cluster, or the secrets differ. The notice is repeated while the problem lasts; for
    different secrets every few seconds. This notice also reports that this machine has lost the
    address that the node advertises.

    Attributes:
        endpoint: the endpoint that this node dialled; for an incoming connection, the endpoint that
            the other node advertises.
        about: the likely reason, in words.

    Do: check that other nodes can dial `advertise=` (or the bound endpoint), and that the secrets
    are equal. `crdtpubsub doctor` checks both.
    """

    endpoint: str
    about: str


@dataclass(frozen=True, slots=True)
class Rejected:
    """This node turned away a process that tried to connect to it.

    Attributes:
        endpoint: the endpoint that the other process advertises; '' if it did not get to say so.
        reason: why, in words: the secrets, the clusters or the versions differ.
        times: how often since the last notice about this endpoint.

    Do: if the process belongs to this cluster, give it the same `secret=` and `cluster=`, or
    upgrade it; if not, find out who starts it.
    """

    endpoint: str
    reason: str
    times: int


@dataclass(frozen=True, slots=True)
class Claimed:
    """A peer sent data about this node that only this node can know. The data was not used.

    Attributes:
        node: the node id of that peer.
        times: how often this has happened since the last notice about that peer.
        about: the last of these claims, in words.

    Do: find out which process that is. It may have copied the state of this one, have a bug, or be
    hostile.
    """

    node: NodeId
    times: int
    about: str


@dataclass(frozen=True, slots=True)
class Refused:
    """Messages were not queued for a node. The receipts of these messages say so, too.

    Attributes:
        node: the node id of the node that does not get them.
        publications: how many messages since the last notice about that node.
        reason: `no link` (the node is alive, but only other nodes can reach it) or `lagging` (its
            outbox is full).

    Do: for `no link`, look for a firewall between the two nodes; for `lagging`, publish less, or
    find out why that node reads so slowly.
    """

    node: NodeId
    publications: int
    reason: str


@dataclass(frozen=True, slots=True)
class Gap:
    """Messages for this node were lost on the way.

    Attributes:
        node: the node id of the sender.
        publications: how many messages since the last notice about that node. The number is exact,
            and known as soon as a later frame of the sender arrives: messages received and messages
            in gaps add up to the messages that it sent.

    Do: fetch the current state by other means, or publish with `confirm=`.
    """

    node: NodeId
    publications: int


@dataclass(frozen=True, slots=True)
class Lost:
    """A connection broke before the peer had acknowledged all messages of this node.

    Attributes:
        node: the node id of the receiver.
        publications: how many messages since the last notice about that node.
        reason: `unsent` (the messages were still queued here; the number is exact) or `unknown`
            (they were on the way and may have arrived; the number is an upper bound).

    Do: send important messages again, or publish with `confirm=`.
    """

    node: NodeId
    publications: int
    reason: str


@dataclass(frozen=True, slots=True)
class SlowConsumer:
    """A client of this node reads too slowly: its queue is full and lost messages.

    Attributes:
        client: the id of the client.
        dropped: how many messages since the last notice about that client.

    The first loss is also logged as a warning, and the next one after a minute without any.

    Do: read faster, use more clients, or raise `max_pending` and `max_pending_bytes`.
    """

    client: str
    dropped: int


@dataclass(frozen=True, slots=True)
class SlowWatcher:
    """A reader of `Node.watch` is too slow: it loses its backlog and gets a fresh `Snapshot`.

    Attributes:
        watched: the channel; or the prefix, followed by `*`.
        changes: how many changes were dropped since the last notice about `watched`.

    Do: read the watch in a task of its own that does nothing slow.
    """

    watched: str
    changes: int


@dataclass(frozen=True, slots=True)
class Missed:
    """This iterator was read too slowly: the `notices` oldest notices were dropped at this place.

    Do: read the iterator in a task of its own. `Node.peers` returns the current state of the peers.
    """

    notices: int


Notice = (
    PeerUp
    | PeerDown
    | PeerLeft
    | NameShared
    | Unanswered
    | Claimed
    | Rejected
    | Refused
    | Gap
    | Lost
    | SlowConsumer
    | SlowWatcher
    | LimitReached
    | Missed
)
"""All notices of a node to its operator. The docstring of each says what to do."""


class NoticeFeed(Feed[Notice]):
    """The unread notices of one reader of `Node.events`. A full feed drops its oldest notice."""

    def __init__(self, lock: RLock) -> None:
        super().__init__(FEED_MAX)
        self._missed = 0
        self._lock = lock

    def put(self, notice: Notice) -> None:
        """Queue a notice, and wake the reader."""
        with self._lock:
            if self.closed:
                return
            if self.full:
                self._queue.popleft()
                self._missed += 1
            self._queue.append(notice)
        self.bell.ring()

    def take(self) -> Notice | None:
        """Remove and return the next notice, or None."""
        with self._lock:
            if self._missed:
                missed, self._missed = self._missed, 0
                return Missed(missed)
            return self._queue.popleft() if self._queue else None


class NoticeBoard:
    """Posts each notice to every feed. Thread-safe; must not be used under the runtime's lock.

    Feeds are weakly referenced, so an iterator need not be closed.
    """

    def __init__(self) -> None:
        self._feeds: list[ref[NoticeFeed]] = []
        self._lock = RLock()  # reentrant: a signal handler may read during a read
        self.held_here = owner_check(self._lock)
        self._closed = False

    def feed(self) -> NoticeFeed:
        """Return a new feed that receives the notices posted from now on."""
        feed = NoticeFeed(self._lock)
        with self._lock:
            if self._closed:
                feed.closed = True
            else:
                self._feeds.append(ref(feed, self._feeds.remove))
        return feed

    def post(self, notice: Notice) -> None:
        """Queue a notice in every feed."""
        for feed_ref in self._feeds.copy():
            if (feed := feed_ref()) is not None:
                feed.put(notice)

    def close(self) -> None:
        """Close every feed, because the node has closed."""
        with self._lock:
            self._closed = True
        for feed_ref in self._feeds.copy():
            if (feed := feed_ref()) is not None:
                feed.close()


NoticeFactory = Callable[[str, int, str], Notice]
"""Builds a notice for `Tallies` from the subject, the count and the latest description."""


class Tallies:
    """Counts frequent events, and turns them into rate-limited notices. Requires the lock."""

    __slots__ = ("_counts", "_posted_at")

    def __init__(self) -> None:
        self._counts: dict[tuple[NoticeFactory, str], tuple[int, str]] = {}
        self._posted_at: dict[tuple[NoticeFactory, str], float] = {}

    def __bool__(self) -> bool:
        """Return whether any events are still unreported."""
        return bool(self._counts)

    def add(self, factory: NoticeFactory, subject: str, count: int = 1, about: str = "") -> None:
        """Count events for `subject`, such as a peer or a client. Only the last `about` is kept."""
        key = (factory, subject)
        if key not in self._counts and len(self._counts) >= TALLIES_MAX:
            key = (factory, "")
        self._counts[key] = (self._counts.get(key, (0, ""))[0] + count, about)

    def due(self, now: float) -> list[Notice]:
        """Return the notices that the rate limit allows now, and reset their counts."""
        quiet = {key: at for key, at in self._posted_at.items() if now - at < QUIET_S}
        due = [key for key in self._counts if key not in quiet]
        notices = [
            factory(subject, *self._counts.pop((factory, subject))) for factory, subject in due
        ]
        self._posted_at = quiet | dict.fromkeys(due, now)
        return notices


def slow_consumer(client: str, dropped: int, _about: str) -> Notice:
    """Build a `SlowConsumer` notice."""
    return SlowConsumer(client, dropped)


def slow_watcher(watched: str, changes: int, _about: str) -> Notice:
    """Build a `SlowWatcher` notice."""
    return SlowWatcher(watched, changes)


def claimed(node: str, times: int, about: str) -> Notice:
    """Build a `Claimed` notice."""
    return Claimed(NodeId(node), times, about)


def rejected(endpoint: str, times: int, reason: str) -> Notice:
    """Build a `Rejected` notice."""
    return Rejected(endpoint, reason, times)


def refused_no_link(node: str, publications: int, _about: str) -> Notice:
    """Build a `Refused` notice for a peer without a link."""
    return Refused(NodeId(node), publications, "no link")


def refused_lagging(node: str, publications: int, _about: str) -> Notice:
    """Build a `Refused` notice for a peer whose outbox is full."""
    return Refused(NodeId(node), publications, "lagging")


def gap(node: str, publications: int, _about: str) -> Notice:
    """Build a `Gap` notice."""
    return Gap(NodeId(node), publications)


def lost_unsent(node: str, publications: int, _about: str) -> Notice:
    """Build a `Lost` notice for messages that were still queued."""
    return Lost(NodeId(node), publications, "unsent")


def lost_unknown(node: str, publications: int, _about: str) -> Notice:
    """Build a `Lost` notice for messages that were in flight."""
    return Lost(NodeId(node), publications, "unknown")


REFUSED: Final = {
    Outcome.REFUSED_NO_LINK: refused_no_link,
    Outcome.REFUSED_LAGGING: refused_lagging,
}
"""The notice factory for each outcome that means "not queued for the peer"."""
