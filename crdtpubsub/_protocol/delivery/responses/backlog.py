"""Tracks whether peers have acknowledged the messages so far, for `flush`, `drain` and `close`.

The rule: a message that is lost during the wait is undelivered, although no queue has it any
more. A flush covers only the messages before it; a drain and a close also cover the later ones:

    publish a; flush begins; publish b    the flush waits for a, but not for b

A message that its node may lack is in one of five places:

    a send buffer            `owed` counts it
    the open questions       it is confirmed, and has no answer yet; `owed` counts it too
    this node's jobs         no other node has confirmed it; `jobs/backups.py` counts it
    the replay log           its node is not discovered yet; `undiscovered` counts it
    nowhere, as it was lost  `on_loss` has counted it

The caller waits until `is_settled`, and then reads the total from `undelivered`.
"""

from collections import Counter
from collections.abc import Iterable
from math import inf

from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry, RemovalEntry, Unrouted
from crdtpubsub._protocol.delivery.buffers.queues import Queues
from crdtpubsub._protocol.delivery.buffers.streams import Stream
from crdtpubsub._protocol.delivery.jobs.backups import BackupSender
from crdtpubsub._protocol.delivery.responses.questions import Questions
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership.doubts import OPTIONAL_WAITS
from crdtpubsub.names import NodeId


def is_unacknowledged(stream: Stream, entry: QueueEntry) -> bool:
    """Return whether a queued entry has a message, of any kind, that its node may lack."""
    if isinstance(entry, RemovalEntry):
        return False
    # Only a confirmed message can be proven delivered while its entry is still queued.
    has_other_messages = entry.messages > len(entry.confirmed)
    return has_other_messages or _unanswered_in(stream, entry) > 0


def _unanswered_in(stream: Stream, entry: QueueEntry) -> int:
    """Count the confirmed messages of an entry that have no answer yet.

    An answer proves delivery, and may precede the acknowledgement by 250 ms. `stream.answered` is
    the highest number of a confirmed message that the node has answered.
    """
    return len([number for number in entry.confirmed if number > stream.answered])


class Backlog:
    """The messages up to a position that are not acknowledged yet, or were lost.

    The position is a time of publication. A message number would not do: a message gets one only
    when it is sent. Requests and answers do not count, because
    their callers learn the outcome. A node that has never answered is named by its endpoint.

    All methods require the lock, and whoever creates a backlog must call `close`.
    """

    def __init__(
        self,
        engine: Engine,
        queues: Queues,
        questions: Questions,
        backups: BackupSender,
        *,
        later: bool,
    ) -> None:
        """Track the messages published so far; with `later`, also all that follow."""
        queues.seal()
        self._engine = engine
        self._queues = queues
        self._questions = questions
        self._backups = backups
        self.until = inf if later else queues.clock()
        self._lost: Counter[NodeId] = Counter()
        # The peers that are already hidden are not awaited, unless they reconnect.
        self._down = {x for x, peer in engine.cluster.peers.items() if not peer.up}
        # Only at start-up: the endpoints whose dial has timed out, and whose node a peer has then
        # reported as hidden. They were hidden before the wait, so `undiscovered` omits them.
        self._down_dials = engine.cluster.doubts.hidden_when_overdue()
        self._awaited_for_jobs = {*backups.awaited(self.until)} - self._down
        queues.outbound.backlogs.append(self)  # so that `on_loss` is called

    def close(self) -> None:
        if self in self._queues.outbound.backlogs:
            self._queues.outbound.backlogs.remove(self)

    def on_loss(self, stream: Stream, entries: Iterable[QueueEntry]) -> None:
        if count := sum([self._count_covered(stream, entry) for entry in entries]):
            self._lost[stream.node_id] += count

    def _count_covered(self, stream: Stream, entry: QueueEntry) -> int:
        if entry.since > self.until:
            return 0
        return entry.publications + _unanswered_in(stream, entry)

    def _unanswered(self) -> Counter[NodeId]:
        """Count the confirmed messages that await an answer, by node.

        The queues do not show them all: a message with a key may be acknowledged, then refused, and
        sent to another member.
        """
        questions = self._questions.open.values()
        return Counter([x.owner for x in questions if x.blocks_flush and x.since <= self.until])

    def is_settled(self) -> bool:
        """Return whether each message is acknowledged or lost, or not awaited."""
        for stream, entries in self._queues.unacknowledged():
            counts = (self._count_covered(stream, entry) for entry in entries)
            if self._awaits(stream.node_id) and any(counts):
                return False
        job_nodes = [
            *self._backups.awaited(self.until),
            *self._backups.count_with_caller(self.until),
        ]
        if any(map(self._awaits, job_nodes)):
            return False
        return not (any(map(self._awaits, self._unanswered())) or self._undiscovered_nodes())

    def _awaits(self, node_id: NodeId) -> bool:
        """Return whether to wait for a node. One hidden only during the wait may reconnect."""
        return self._engine.is_visible(node_id) or node_id not in self._down

    def owed(self) -> Counter[NodeId]:
        """Count the unacknowledged messages of each peer.

        A peer with only other records in its queues is listed with 0: a close waits for those too.
        """
        counts: Counter[NodeId] = Counter()
        confirmed: Counter[NodeId] = Counter()  # the confirmed messages among `counts`
        for stream, entries in self._queues.unacknowledged():
            node_id = stream.node_id
            counts.setdefault(node_id, 0)
            for entry in entries:
                count = self._count_covered(stream, entry)
                if count and (not isinstance(entry, Unrouted) or self._is_owed_to(node_id, entry)):
                    counts[node_id] += count
                    confirmed[node_id] += count - entry.publications
        if self._questions.open:  # add those that no queue has
            counts.update(self._unanswered() - confirmed)
        return counts

    def _is_owed_to(self, node_id: NodeId, entry: Unrouted) -> bool:
        """An awaited node may have a queue group that is not known yet."""
        return self._awaits(node_id) or entry.is_needed_by(node_id)

    def _undiscovered_nodes(self) -> list[str]:
        """Name the nodes that the replay log keeps messages for, as they have not answered yet."""
        log = self._queues.replay
        doubts = self._engine.cluster.doubts
        has_covered_messages = log.entries and (log.dropped or log.entries[0].since <= self.until)
        if has_covered_messages:
            undiscovered = [*doubts.missing_nodes(), *sorted(log.addressed)]
            if undiscovered:
                return undiscovered
        # If the broker has never answered, no message has left this node. So the broker's name
        # stands for the missing nodes, even after the replay log was dropped.
        broker = doubts.unreached_broker
        return [broker] if broker and self._engine.counters["publications"] else []

    def undiscovered(self) -> Counter[NodeId]:
        """Count the messages for each node that `_undiscovered_nodes` names.

        Also count them for a node whose dial has timed out, and which a peer then reports as hidden
        during the wait. That method omits it so that the wait can end, but it lacks them too.
        """
        hidden_during_wait = self._engine.cluster.doubts.hidden_when_overdue() - self._down_dials
        blocking = [name for name in self._undiscovered_nodes() if name not in OPTIONAL_WAITS]
        undiscovered = [*blocking, *sorted(hidden_during_wait)]
        if not undiscovered:
            return Counter()
        log = self._queues.replay
        kept = log.dropped + sum([x.publications for x in log.entries if x.since <= self.until])
        counts = Counter(dict.fromkeys(map(NodeId, undiscovered), kept))
        if broker := self._engine.cluster.doubts.unreached_broker:
            counts[NodeId(broker)] = max(kept, self._engine.counters["publications"])
        for owner, entries in log.undeliverable().items():  # the messages of `send`, by node
            counts[owner] = len([entry for entry in entries if entry.since <= self.until])
        return +counts  # without the zeros

    def _jobs_without_copy(self) -> Counter[NodeId]:
        """Count the jobs that only this node has, because the awaited nodes do not answer."""
        engine = self._engine
        away = [
            x for x in self._awaited_for_jobs if not (engine.is_visible(x) and engine.link_of(x))
        ]
        still_awaited = filter(self._awaits, self._backups.awaited(self.until))
        silent = [*filter(engine.cluster.may_run, away), *still_awaited]
        if not silent:
            return Counter()
        return Counter({min(silent): self._backups.count_without_keeper(self.until)})

    def undelivered(self) -> Counter[NodeId]:
        """Count what is unacknowledged or lost, except for nodes that were down all the time."""
        unacknowledged = self.owed() | self.undiscovered()  # the higher count for each node
        counts = unacknowledged + self._lost + self._backups.count_unconfirmed(self.until)
        # The messages of these jobs may be counted already.
        counts |= self._jobs_without_copy() | self._backups.count_with_caller(self.until)
        for node_id in self._down:
            if not self._engine.is_visible(node_id):
                del counts[node_id]
        return counts
