"""The publisher's side of returns: moves the returned jobs, and reports the rest as lost.

The rule: a returned message is handled when it leaves its send buffer, which happens once. So no
job is moved twice for one return, and a flush finds it in one buffer or the other. A message leaves
when its frame is acknowledged, or when its buffer is dropped, as after its node's goodbye.

A job or a request whose workers were only *busy* waits for a free one. So does a job that had
waited already.

`_protocol/engine/messaging/returns.py` is the receiver's side.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.delivery.buffers.batch import batch_in, entries_of
from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry, Unrouted, WaitedJobs, stand_in
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.buffers.streams import ReturnedEntry
from crdtpubsub._protocol.delivery.prefetch.signals import PoolName, pool_of
from crdtpubsub._protocol.delivery.prefetch.waiting import WaitingJobs
from crdtpubsub._protocol.delivery.responses.questions import Questions
from crdtpubsub._protocol.delivery.routing.jobs import Jobs, returned_by_of
from crdtpubsub._protocol.engine.effects import Report, Returned
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.returns import (
    describe_receiver,
    is_returnable,
    obeys_prefetch,
)
from crdtpubsub._protocol.wire.messages import (
    MESSAGE,
    Envelope,
    ReturnsAck,
    Row,
)
from crdtpubsub.names import NodeId


class ReturnedMessages:
    """All methods require the lock."""

    def __init__(
        self,
        engine: Engine,
        sender: Sender,
        *,
        jobs: Jobs,
        questions: Questions,
        waiting: WaitingJobs,
        push_changes: Callable[[str], object],
    ) -> None:
        """`push_changes` queues a scope's membership changes, which no message may overtake."""
        self.callers: set[object] = set()  # see `waking_callers`
        self._engine = engine
        self._scopes = engine.replication.scopes
        self._sender = sender
        self._outbound = sender.outbound
        self._jobs = jobs
        self._questions = questions
        self._waiting = waiting
        self._push_changes = push_changes
        self._to_confirm: dict[NodeId, None] = {}

    def on_returned(self, effect: Returned) -> None:
        """Note the numbers. The acknowledgement in the same record follows as the next effect."""
        self._outbound.stream(effect.node_id).on_returned(
            effect.numbers, effect.closed_at, effect.busy
        )
        if effect.numbers:
            self._to_confirm[effect.node_id] = None

    def take_before_release(self, node_id: NodeId) -> None:
        """Take the messages whose fate is known out of a send buffer that is about to be dropped.

        A closing node's last record may arrive after the link has broken, and then acknowledges no
        frame. But it still says which messages the clients have got.
        """
        stream = self._outbound.stream(node_id)
        if not stream.has_returns:
            return
        self._sender.hold(node_id)
        held = self._sender.held[node_id]
        staying: dict[QueueEntry, list[QueueEntry]] = {}
        returned: list[ReturnedEntry] = []
        for number, entry in held.numbered():
            batch = None if isinstance(entry, Unrouted) else batch_in(entry)
            if batch is None:
                continue
            rows = [*batch.rows()]
            busy = stream.busy.offsets(number, entry.messages)
            offsets = [x for x in stream.returned_among(number, entry) if is_returnable(rows[x][0])]
            offsets = sorted({*offsets, *busy})
            if offsets:
                returned.append(ReturnedEntry(node_id, entry, offsets, busy))
            if stream.closed_at is not None and number < stream.closed_at:  # it has arrived
                staying[entry] = []
            elif offsets:
                for offset in reversed(offsets):
                    del rows[offset]
                staying[entry] = entries_of(rows, entry.since)
            if entry in staying and number < stream.sent_max:
                self._outbound.count_as_acknowledged(stream, entry, staying[entry])
        held.replace(staying)
        self._outbound.returned += returned

    def settle(self) -> None:
        """Move or report the returned messages that have left their buffers, and confirm that."""
        returned = self._outbound.returned
        if returned:
            self._sender.seal()
            while returned:
                self._settle_entry(returned.popleft())
            if self._outbound.backlogs:  # a flush waits for the jobs that were moved
                self._sender.request_acks()
        while self._to_confirm:
            node_id, _ = self._to_confirm.popitem()
            stream = self._outbound.stream(node_id)
            stream.forget_settled_returns()
            self._engine.cluster.send([node_id], ReturnsAck(stream.first_unacknowledged))

    def _settle_entry(self, returned: ReturnedEntry) -> None:
        node_id, entry, offsets, _ = returned
        batch = batch_in(entry)
        if batch is None:
            return
        all_rows = [*batch.rows()]
        if returned.busy or isinstance(entry, WaitedJobs):
            offsets = self._let_wait(returned, all_rows, batch.after)
        rows = [all_rows[offset] for offset in offsets]
        lost = Counter([to for to, _, _, _, _ in rows if is_returnable(to)])
        age_ms = 1000 * (self._sender.clock() - entry.since)
        returned_by = (*returned_by_of(entry), node_id)
        try:  # after an interrupt, the remaining messages are reported as lost
            for row in rows:
                to, _, _, _, _ = row
                if to not in lost:
                    continue
                if 0 < to.max_age_ms < age_ms:
                    self._outbound.expired += 1
                    self._outbound.report(Report("jobs_expired", describe_receiver(to, node_id)))
                elif not self._move(row, entry.since, batch.after, returned_by):
                    continue
                lost[to] -= 1
        finally:
            for to, count in (+lost).items():
                self._report(node_id, to, count, entry.since)

    def _let_wait(
        self, returned: ReturnedEntry, rows: list[Row], after: tuple[Delta, ...]
    ) -> list[int]:
        """Let jobs and requests wait for a free worker; return the offsets of the others."""
        node_id, entry, offsets, _ = returned
        busy = {*returned.busy}
        ranks = entry.ranks(node_id)
        returned_by = returned_by_of(entry)
        others = []
        for offset in offsets:
            to, _, _, number, _ = row = rows[offset]
            if offset in busy and obeys_prefetch(to):
                self._engine.counters["jobs_returned_busy"] += 1
                self._waiting.on_busy(pool_of(to), (to.client, node_id))
                if to.kind == MESSAGE:
                    self._jobs.wait_again(row, to.group, ranks[offset], after, returned_by)
                else:
                    self._questions.on_busy(node_id, number, ranks[offset])
            elif isinstance(entry, WaitedJobs):
                self._jobs.wait_again(row, to.group, ranks[offset], after, (*returned_by, node_id))
            else:
                others.append(offset)
        return others

    def _move(
        self, row: Row, since: float, after: tuple[Delta, ...], returned_by: tuple[NodeId, ...]
    ) -> bool:
        to, _, _, _, _ = row
        if not self._may_move(to):
            return False
        self._push_changes(to.scope)
        has_moved = self._jobs.forward(row, to.group, since, after, returned_by)
        if has_moved:
            self._engine.counters["jobs_rerouted"] += 1
        return has_moved

    def _may_move(self, to: Envelope) -> bool:
        """A job with a key stays with the owner of that key, whose earlier jobs it must follow."""
        return bool(to.group) and to.key is None and to.scope in self._scopes

    def _report(self, node_id: NodeId, to: Envelope, count: int, since: float) -> None:
        outbound = self._outbound
        self._engine.counters["publications_returned"] += count
        outbound.report(Report("lost_returned", node_id, count))
        outbound.report(Report("returned", describe_receiver(to, node_id), count))
        # An `Address` says nothing of whether its client still exists. So a `send` to one is
        # reported, but fails no flush.
        if to.channel:
            for backlog in outbound.backlogs:
                backlog.on_loss(outbound.stream(node_id), [stand_in(count, since)])

    def possible_takers(self, node_ids: Iterable[NodeId]) -> set[NodeId]:
        """Return the nodes to which the unacknowledged jobs for these nodes could move."""
        takers: set[NodeId] = set()
        for to in set(self._movable_jobs(node_ids)):
            workers_by_group = dict(self._scopes[to.scope].router.route(to.channel).groups)
            takers.update([owner for _, owner in workers_by_group.get(to.group, ())])
        return takers

    def has_movable_jobs(self, scope: str) -> bool:
        """Return whether a live peer may yet return a job of this scope."""
        return any(to.scope == scope for to in self._movable_jobs([*self._sender.bound]))

    def last_refusable(self, node_id: NodeId, pools: Container[PoolName]) -> QueueEntry | None:
        """Return the newest entry with a job of these pools that a node may yet return as busy."""
        for entry in self._sender.entries_for(node_id, newest_first=True):
            batch = batch_in(entry) if entry.publications or entry.confirmed else None
            envelopes = () if batch is None else {*batch.envelopes}
            if any(obeys_prefetch(to) and pool_of(to) in pools for to in envelopes):
                return entry
        return None

    @contextmanager
    def waking_callers(self) -> Iterator[None]:
        """Wake the waiting calls at each acknowledgement. The end of the block needs no lock."""
        caller = object()
        try:
            self.callers.add(caller)
            yield
        finally:
            self.callers.discard(caller)

    def _movable_jobs(self, node_ids: Iterable[NodeId]) -> Iterator[Envelope]:
        for node_id in node_ids:
            for entry in self._sender.entries_for(node_id):
                if entry.publications and (batch := batch_in(entry)) is not None:
                    yield from filter(self._may_move, filter(is_returnable, {*batch.envelopes}))
