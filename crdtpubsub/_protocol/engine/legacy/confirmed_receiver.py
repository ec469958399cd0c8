"""Receives the confirmed messages of earlier releases: delivers each once, and stores the answer.

The sender gives each message a rising *counter*, and repeats the message until it has the *answer*,
an integer that encodes the outcome. This node keeps a table of answers for each sender, so that it
can answer a repeat without delivering it again. A frame begins with the record `Terms`:

    in    Terms(table 42, lowest 5)   the sender has all answers below counter 5: delete those
          message 7                   deliver it
    out   Answers(table 42, answer of 7)
    in    Terms(table 42, lowest 7, stamp 3)   a *poll*, because the sender lacks an answer
    out   Answers(table 42, stamp 3, all answers in the table)

A table has a random id. A message under another id refers to a table that this node has forgotten,
and may be a duplicate. So this node drops it, and sends the current id. Answers, refusals included,
are kept until the sender releases them by `lowest`: there is no time window.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import field

from crdtpubsub._protocol.engine.effects import Cause
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.wire.limits import ANSWERS_MAX
from crdtpubsub._protocol.wire.messages import Answers, Counted, Terms
from crdtpubsub._util.dataclass import mutable_dataclass
from crdtpubsub.names import NodeId

UNDECIDED = -1
"""The answer of an accepted message without a result yet. It is not sent to the publisher."""


@mutable_dataclass
class _Table:
    """The answers that one sender has not released yet."""

    id: int
    lowest: int = 0  # the sender has released the answers below this counter
    answers: dict[int, int] = field(default_factory=dict)  # by counter
    order: deque[int] = field(default_factory=deque)  # counters in order of arrival
    unsent: list[int] = field(default_factory=list)  # counters whose answers are to be sent
    stamp: int = 0  # of the last `Terms` that wants a reply; 0 once that is sent


class ConfirmedReceiver:
    """The answer tables of this node. Answers are sent after each batch of frames."""

    def __init__(self, cluster: Cluster, serves: Callable[[NodeId], bool]) -> None:
        self._is_earlier_release = serves
        self._cluster = cluster
        self._tables: dict[NodeId, _Table] = {}
        self.due: dict[NodeId, None] = {}  # the senders that get `Answers` at the next `tick`
        self._table_of_frame: _Table | None = None

    def begin_frame(self) -> None:
        self._table_of_frame = None

    def _table(self, sender: NodeId) -> _Table:
        table = self._tables.get(sender)
        if table is None:
            table = _Table(id=self._cluster.rng.getrandbits(63) | 1)  # 0 would mean "unknown"
            self._tables[sender] = table
        return table

    # ---------------------------------------------------------------- incoming messages

    def terms(self, terms: Terms, sender: NodeId, now: float, *, late: bool) -> None:
        """Apply `terms` to the rest of the frame. A `late` frame has arrived after a newer one."""
        table = self._table(sender)
        is_outdated = terms.table == table.id and terms.lowest < table.lowest
        if is_outdated and not late and not terms.stamp:
            # The sender never lowers `lowest`. Only a late frame can have an old value, or a poll,
            # which waits in the sender's queue. So the stored value came from a damaged frame, and
            # is too high: every new message would count as answered. Start a new table.
            del self._tables[sender]
            table = self._table(sender)
        if terms.table != table.id:
            self._cluster.count("terms_of_no_table")
            self.due[sender] = None  # the `Answers` have the current id
            return
        self._table_of_frame = table
        if terms.lowest > table.lowest:
            table.lowest = terms.lowest
            while table.order and table.order[0] < terms.lowest:
                del table.answers[table.order.popleft()]
        # A poll causes a long reply.
        if terms.stamp and self._cluster.check_allowance(sender, now):
            self._cluster.peers[sender].allowance.spend(len(table.answers))
            table.stamp = terms.stamp
            self.due[sender] = None

    def take(self, record: Counted, sender: NodeId) -> bool:
        """Return whether to deliver the message; if so, the caller must call `answered`."""
        table = self._table_of_frame
        counter = record.counter
        if table is None:
            self._cluster.count("confirmed_without_terms")
            return False
        if counter < table.lowest:
            self._cluster.count("confirmed_done")
            return False
        if counter in table.answers:
            self._cluster.count("confirmed_repeated")
            table.unsent.append(counter)
            self.due[sender] = None
            return False
        if len(table.answers) >= ANSWERS_MAX:
            self._cluster.report("confirmed_beyond_limit", subject=sender)
            return False
        table.answers[counter] = UNDECIDED
        table.order.append(counter)
        return True

    def answered(self, sender: NodeId, counter: int, answer: int) -> None:
        table = self._tables.get(sender)
        if table is None or counter not in table.answers:
            return
        table.answers[counter] = answer
        table.unsent.append(counter)
        self.due[sender] = None

    # ---------------------------------------------------------------- answers

    def tick(self) -> None:
        due = [*self.due]
        self.due.clear()
        for sender in due:
            if (table := self._tables.get(sender)) is not None:
                self._send_answers(sender, table)

    def _send_answers(self, sender: NodeId, table: _Table) -> None:
        is_polled = table.stamp != 0
        counters = sorted(table.answers if is_polled else set(table.unsent))
        stamp, table.stamp = table.stamp, 0
        table.unsent = []
        self._cluster.send([sender], Answers(table.id, stamp, _ranges(counters, table.answers)))

    # ---------------------------------------------------------------- as a `LinkObserver`

    def link_changed(self, peer: KnownPeer, now: float) -> None:
        """Resend the table id and all answers, which may be lost with the old link."""
        del now
        if peer.linked and self._is_earlier_release(peer.node):
            table = self._table(peer.node)
            table.unsent = list(table.answers)
            self._send_answers(peer.node, table)

    def replaced(self, node_id: NodeId) -> None:
        """Keep the table: the node may reconnect, although another answers at its endpoint."""

    def purged(self, node_id: NodeId, cause: Cause) -> None:
        del cause
        self._tables.pop(node_id, None)
        self.due.pop(node_id, None)


def _ranges(counters: list[int], answers: dict[int, int]) -> tuple[tuple[int, int, int], ...]:
    """Encode the decided answers as `(first counter, count, answer)` ranges."""
    ranges: list[tuple[int, int, int]] = []
    for counter in counters:
        answer = answers.get(counter, UNDECIDED)
        if answer == UNDECIDED:
            continue
        if ranges:
            first, count, last_answer = ranges[-1]
            if counter == first + count and answer == last_answer:
                ranges[-1] = (first, count + 1, answer)
                continue
        ranges.append((counter, 1, answer))
    return tuple(ranges)
