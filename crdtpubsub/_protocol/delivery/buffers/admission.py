"""Admits messages to the send buffers. At a full buffer they wait in line, or are refused.

A *line* has the messages that wait for room in one peer's buffer, and a *turn* is one of them.

The rule: while a peer has a line, later messages for that peer join it or are refused. Only answers
and records about jobs bypass it. A line waits through a pause of its peer, and is refused once
`Backpressure.is_awaited` is false. It does not count against the memory limit of the buffers,
because it has only messages that their waiting callers would otherwise keep.

A *publication* is an unconfirmed message or a reply. A refused publication is a loss, so its
receiver gets a gap in its place. While earlier messages are still in line, the turn before it
carries that gap as `gap_follows`:

    the line is a, b, and b is refused    the line is a, with `gap_follows`
    a finds room                          the buffer gets a, and then the gap
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry
from crdtpubsub._protocol.delivery.buffers.outbox import GAP_ENTRY
from crdtpubsub._protocol.delivery.buffers.queues import Turn
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.driver import Driver, Waiter
from crdtpubsub._protocol.engine.effects import Report
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.names import NodeId

CHECK_INTERVAL_S: Final = 0.05

Blockers = list[str | Waiter]
"""What a caller should wait for: its turns, and the names of the queues that are above their
high-water mark. A peer's queue is named by its node id."""

_REPORTS: Final = {
    Outcome.REFUSED_NO_LINK: "refused_no_link",
    Outcome.REFUSED_LAGGING: "refused_lagging",
}


class Admission:
    def __init__(self, engine: Engine, queues: Sender, driver: Driver) -> None:
        self.on_held: Callable[[], object] = lambda: None
        """Called when an entry moves from a line to the held messages of its node."""
        self._engine = engine
        self._queues = queues
        self._backpressure = queues.backpressure
        self._lines = queues.lines
        self._driver = driver

    def put(
        self,
        node_id: NodeId,
        entry: QueueEntry,
        blockers: Blockers | None,
        *,
        members: int = 1,
        deadline: float = inf,
        on_refused: Callable[[], object] | None = None,
    ) -> bool:
        """Queue an entry, or put it in line if the buffer is full; return False if it is refused.

        This appends to `blockers` what the caller should wait for. A caller that cannot wait passes
        None. The keywords matter only if the entry waits in line:

            deadline     when to refuse the entry, even if its line still moves
            on_refused   is called after a refusal
            members      how many members the caller then subtracts from its receipt
        """
        queues = self._queues
        backpressure = self._backpressure
        if blockers is None:
            return backpressure.publish(node_id, entry, [])
        if backpressure.has_room(node_id, entry) or not backpressure.is_awaited(node_id):
            return backpressure.publish(node_id, entry, blockers)  # there is nothing to wait for
        now = queues.clock()
        turn = Turn(node_id, entry, now, deadline, members, on_refused)
        self._engine.set_alarm(now + CHECK_INTERVAL_S)
        blockers.append(turn)
        self._lines.setdefault(node_id, deque()).append(turn)
        self._engine.counters["waited_in_line"] += 1
        return True

    def put_unlimited(self, node_id: NodeId, entry: QueueEntry) -> None:
        """Queue an entry behind all earlier ones, even if the buffer is full."""
        queues = self._queues
        queues.seal()
        add = partial(queues.add_unlimited, node_id, entry)
        if (line := self._lines.get(node_id)) is None:
            add()
        else:
            # This turn has no deadline, so it is refused only with its whole line, from the front.
            # `add` then queues the entry despite the refusal, and still overtakes nothing.
            line.append(Turn(node_id, entry, since=queues.clock(), deadline=inf, on_refused=add))

    def advance(self) -> None:
        """Queue the messages whose turn has come."""
        queues = self._queues
        for node_id, line in [*self._lines.items()]:
            # Without `first`, `has_room` is false for any node that has a line.
            while line and self._backpressure.has_room(node_id, line[0].entry, first=True):
                turn = line[0]
                turn.since = queues.clock()
                if turn.take_credit is not None and not turn.take_credit():
                    break
                self._backpressure.enqueue(node_id, turn.entry, [])
                if node_id in queues.held:
                    self.on_held()
                if turn.gap_follows:
                    queues.flag_gap_before_line(node_id)
                self._driver.wake(turn)
                del line[0]
                if line:
                    line[0].since = turn.since
            if not line:
                del self._lines[node_id]

    def tick(self, now: float) -> None:
        """Refuse the messages that are overdue, or whose peer is not awaited any more."""
        self.advance()
        queues = self._queues
        for node_id, line in [*self._lines.items()]:
            if line and now >= line[0].since + queues.config.resume_s:
                queues.outbound.stream(node_id).on_wait_timed_out()
            is_awaited = self._backpressure.is_awaited(node_id)
            for turn in [x for x in line if x.deadline <= now or not is_awaited]:
                self.refuse(turn)
        if self._lines:
            self._engine.set_alarm(now + CHECK_INTERVAL_S)

    def refuse(self, turn: Turn) -> None:
        """Give up a message, unless it has left its line already."""
        if turn.entry.publications:  # a gap takes its place
            turn.gap_follows = True
        if not self._leave_line(turn):
            return
        turn.refused = True
        self._driver.wake(turn)
        if turn.entry.publications:
            self._queues.outbound.refuse(turn.node_id, turn.entry)
            self._count_refusal(turn.node_id, Outcome.REFUSED_LAGGING)
        if turn.on_refused is not None:
            turn.on_refused()

    def refuse_all(self, node_id: NodeId) -> None:
        for turn in [*self._lines.get(node_id, ())]:
            self.refuse(turn)

    def withdraw(self, node_id: NodeId, entry: QueueEntry, *, gap: bool = False) -> bool:
        """Take back a message that waits in line or is held; False if it may have been sent.

        With `gap`, the node learns of the loss before its next message.
        """
        for turn in self._lines.get(node_id, ()):
            if turn.entry is entry:
                if gap:
                    turn.gap_follows = True
                return self._leave_line(turn)
        held = self._queues.held.get(node_id)
        return held is not None and held.withdraw(entry, GAP_ENTRY if gap else None)

    def _leave_line(self, turn: Turn) -> bool:
        """Return False if the turn is not in its line. Its gap keeps its place."""
        line = self._lines.get(turn.node_id)
        if line is None or turn not in line:
            return False
        index = line.index(turn)
        if turn.gap_follows:
            if index > 0:
                line[index - 1].gap_follows = True
            elif turn.node_id in self._engine.cluster.peers:
                self._queues.flag_gap_before_line(turn.node_id)
        del line[index]
        if not line:
            del self._lines[turn.node_id]
        elif index == 0:  # the line has not moved, so its time keeps running
            line[0].since = turn.since
        return True

    def report_refusal(self, node_id: NodeId, outcome: Outcome) -> None:
        """Report a refused publication: to the operator, and as a gap to its receiver."""
        self._count_refusal(node_id, outcome)
        if node_id in self._engine.cluster.peers:
            self._queues.flag_gap(node_id)

    def _count_refusal(self, node_id: NodeId, outcome: Outcome) -> None:
        self._engine.counters["publications_refused"] += 1
        self._driver.report(Report(_REPORTS[outcome], node_id))
