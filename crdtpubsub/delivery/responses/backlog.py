"""Tracks whether peers have acknowledged the messages so far, for `flush`, `drain` and `close`.

The rule: a message that is lost during the wait counts as missing, although no queue has it any
more. A flush covers only the messages before it; a drain and a close also cover the later ones:

    publish a; flush begins; publish b    the flush waits for a, but not for b
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from math import inf

from crdtpubsub.delivery.buffers.entry import QueueEntry, RemovalEntry, Unrouted
from crdtpubsub.delivery.buffers.queues import Queues
from crdtpubsub.delivery.buffers.streams import Stream
from crdtpubsub.delivery.responses.questions import Questions
from crdtpubsub.engine.engine import Engine
from crdtpubsub.names import NodeId


def is_unacknowledged(stream: Stream, entry: QueueEntry) -> bool:
    """Return whether a queued entry has a message, of any kind, that its node may lack."""
    if isinstance(entry, RemovalEntry):
        return False
    return entry.messages > len(entry.confirmed) or _unanswered_in(stream, entry) > 0


def _unanswered_in(stream: Stream, entry: QueueEntry) -> int:
    """Count the confirmed messages of an entry that have no answer yet.

    An answer proves delivery, and may precede the acknowledgement by 250 ms.
    """
    return sum([number > stream.answered for number in entry.confirmed])


class Backlog:
    """The messages up to a position that are not acknowledged yet, or were lost.

    The position is a time of publication, because a message gets its number only when it is sent,
    and keeps its time when it moves to another node. Requests and answers do not count: their
    callers learn the outcome. Unknown nodes are named by their endpoints.

    All methods require the lock, and the owner must call `close`.
    """

    def __init__(
        self, engine: Engine, queues: Queues, questions: Questions, *, later: bool
    ) -> None:
        """Track the messages published so far; with `later`, also all that follow."""
        queues.seal()
        self._engine = engine
        self._queues = queues
        self._questions = questions
        self._until = inf if later else queues.clock()
        self._lost: Counter[NodeId] = Counter()
        self._down = {x for x, peer in engine.cluster.peers.items() if not peer.up}
        self._down_dials = engine.cluster.discovery.hidden_later()
        queues.sent.backlogs.append(self)

    def close(self) -> None:
        if self in self._queues.sent.backlogs:
            self._queues.sent.backlogs.remove(self)

    def on_loss(self, stream: Stream, entries: Iterable[QueueEntry]) -> None:
        if count := sum([self._count(stream, entry) for entry in entries]):
            self._lost[stream.node_id] += count

    def _count(self, stream: Stream, entry: QueueEntry) -> int:
        return (
            0 if entry.since > self._until else entry.publications + _unanswered_in(stream, entry)
        )

    def _unanswered(self) -> Counter[NodeId]:
        """Count the open confirmations: a refused job moves on, and earlier releases resend."""
        questions = self._questions.open.values()
        return Counter([x.owner for x in questions if x.flushed and x.since <= self._until])

    def is_settled(self) -> bool:
        """Return whether each message is acknowledged or lost, or not awaited."""
        for stream, entries in self._queues.unacknowledged():
            if self._awaits(stream.node_id) and any(self._count(stream, x) for x in entries):
                return False
        return not (any(map(self._awaits, self._unanswered())) or self._undiscovered())

    def _awaits(self, node_id: NodeId) -> bool:
        """Return whether to wait for a node. One that is hidden only during the wait may return."""
        return self._engine.is_visible(node_id) or node_id not in self._down

    def owed(self) -> Counter[NodeId]:
        """Count the unacknowledged messages of each peer; 0 if only other records are queued."""
        counts, confirmed = Counter[NodeId](), Counter[NodeId]()
        for stream, entries in self._queues.unacknowledged():
            node_id = stream.node_id
            counts[node_id] += 0
            for entry in entries:
                count = self._count(stream, entry)
                if count and (not isinstance(entry, Unrouted) or self._is_owed(entry, node_id)):
                    counts[node_id] += count
                    confirmed[node_id] += count - entry.publications
        if self._questions.open:
            counts.update(self._unanswered() - confirmed)
        return counts

    def _is_owed(self, entry: Unrouted, node_id: NodeId) -> bool:
        """Return whether a node needs an entry. Any awaited node may have a group that lacks it."""
        return self._awaits(node_id) or entry.is_owed(node_id)

    def _undiscovered(self) -> list[str]:
        """Return the nodes that messages are kept for, and that have not answered yet."""
        log, engine = self._queues.replay, self._engine
        is_kept = log.entries and (log.dropped or log.entries[0].since <= self._until)
        if is_kept and (
            undiscovered := [*engine.cluster.discovery.missing(), *sorted(log.addressed)]
        ):
            return undiscovered
        broker = engine.cluster.discovery.unanswered_broker  # the log may have expired long ago
        return [broker] if broker and engine.counters["publications"] else []

    def undiscovered(self) -> Counter[NodeId]:
        """Count the messages for each of the nodes that have not answered yet."""
        hidden_later = self._engine.cluster.discovery.hidden_later() - self._down_dials
        if not (undiscovered := [*self._undiscovered(), *sorted(hidden_later)]):
            return Counter()
        log = self._queues.replay
        kept = log.dropped + sum([x.publications for x in log.entries if x.since <= self._until])
        counts = Counter(dict.fromkeys(map(NodeId, undiscovered), kept))
        if broker := self._engine.cluster.discovery.unanswered_broker:
            counts[NodeId(broker)] = max(kept, self._engine.counters["publications"])
        for owner, entries in log.undeliverable().items():
            counts[owner] = sum([entry.since <= self._until for entry in entries])
        return +counts

    def missing(self) -> Counter[NodeId]:
        """Count what is unacknowledged or lost, except for nodes that were down all the time."""
        counts = (self.owed() | self.undiscovered()) + self._lost
        for node_id in self._down:
            if not self._engine.is_visible(node_id):
                del counts[node_id]
        return counts
