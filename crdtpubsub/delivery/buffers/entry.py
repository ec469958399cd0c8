"""The entries of the send buffers. All receivers of a record share one."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from crdtpubsub.crdt.intervals import Ranges
from crdtpubsub.names import NodeId

GOSSIP: Final = 0
MESSAGES: Final = 1
LEGACY: Final = 2
GAP: Final = 3
"""The kinds of entries. Only `MESSAGES` take numbers in a peer's sequence. `LEGACY` is a confirmed
message that `engine/legacy` resends. The frames from a `GAP` on tell the receiver of a gap."""

_NONE: Final = frozenset[NodeId]()


@dataclass(eq=False, repr=False, slots=True)
class QueueEntry:
    """An encoded record, and what its queue needs to know of it. Entries compare by identity."""

    record: bytes
    kind: int = GOSSIP
    since: float = inf  # when it was published; a job keeps that when it moves
    max_age_ms: int = 0  # 0: no limit
    messages: int = 0  # of any kind
    publications: int = 0  # the messages whose outcome no caller awaits
    confirmed: Sequence[int] = ()  # the numbers of its confirmed messages
    has_responses: bool = False  # replies, discards or answers


class Audience(NamedTuple):
    """The receivers of a message, as far as the publisher knew them."""

    scope: str
    channel: str
    served: frozenset[str] = frozenset()  # the queue groups that got it when it was published
    promised: frozenset[str] = frozenset()  # the groups in its receipt whose job is deferred
    key: bytes | None = None
    groups_only: frozenset[NodeId] = _NONE  # nodes whose ungrouped members must not get it
    owner: NodeId | None = None  # for a message to one client, its node
    expects_worker: bool = False  # a sharded peer has announced a queue group, but no members yet


class Unrouted(QueueEntry):
    """Broadcasts to one channel that may have unknown receivers. See `LateRouting`."""

    __slots__ = ("audience", "served")

    def __init__(self, plain: QueueEntry, audience: Audience) -> None:
        super().__init__(*_fields(plain))
        self.audience = audience
        self.served = audience.served  # grows as queue groups are found

    def plain(self) -> QueueEntry:
        """Return the entry that a node gets for its ungrouped members."""
        return QueueEntry(*_fields(self))

    def is_owed(self, node_id: NodeId) -> bool:
        """Return False if the node could only have been one more worker for a finished job."""
        is_done = bool(self.served) and self.audience.promised <= self.served
        return not (is_done and node_id in self.audience.groups_only)


class Barrier(Unrouted):
    """A placeholder that holds back later messages. See `delivery/ordering/token_barriers.py`."""

    __slots__ = ()

    def __init__(self, scope: str, since: float) -> None:
        super().__init__(QueueEntry(b"barrier", MESSAGES, since), Audience(scope, ""))

    def is_owed(self, node_id: NodeId) -> bool:
        del node_id
        return False


class RemovalEntry(QueueEntry):
    """A `Removal` record. No queue drops it to make room: see `Stream.removals`."""

    __slots__ = ("follows_messages", "ranges", "scope")

    def __init__(self, record: bytes, since: float, scope: str, ranges: Ranges) -> None:
        super().__init__(record, MESSAGES, since, messages=1)
        self.scope = scope
        self.ranges = ranges
        self.follows_messages = False  # messages were unacknowledged when it was queued


def _fields(entry: QueueEntry) -> tuple[bytes, int, float, int, int, int]:
    return entry.record, MESSAGES, entry.since, entry.max_age_ms, entry.messages, entry.publications


def stand_in(publications: int, since: float) -> QueueEntry:
    """Return an entry for publications whose records are gone, to count them as lost."""
    return QueueEntry(b"", MESSAGES, since, 0, publications, publications)


def publications_in(entries: Iterable[QueueEntry]) -> int:
    return sum([entry.publications for entry in entries])
