"""The publisher's side of returns: reports the direct messages that no client has taken as lost.

The rule: a returned message is reported when it leaves its send buffer, which happens once. It
leaves when its frame is acknowledged, or when its buffer is dropped, as after its node's goodbye.

`_protocol/engine/messaging/returns.py` is the receiver's side.
"""

from collections import Counter

from crdtpubsub._protocol.delivery.buffers.batch import batch_in, entries_of
from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry, Unrouted, stand_in
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.buffers.streams import ReturnedEntry
from crdtpubsub._protocol.engine.effects import Report, Returned
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.returns import describe_receiver, is_returnable
from crdtpubsub._protocol.wire.messages import ReturnsAck
from crdtpubsub.names import NodeId


class ReturnedMessages:
    """All methods require the lock."""

    def __init__(self, engine: Engine, sender: Sender) -> None:
        self._engine = engine
        self._sender = sender
        self._outbound = sender.outbound
        self._to_confirm: dict[NodeId, None] = {}

    def on_returned(self, effect: Returned) -> None:
        """Note the numbers. The acknowledgement in the same record follows as the next effect."""
        self._outbound.stream(effect.node_id).on_returned(effect.numbers, effect.closed_at)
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
            offsets = [x for x in stream.returned_among(number, entry) if is_returnable(rows[x][0])]
            if offsets:
                returned.append(ReturnedEntry(node_id, entry, offsets))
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
        """Report the returned messages that have left their buffers, and confirm that."""
        while self._outbound.returned:
            self._report(self._outbound.returned.popleft())
        while self._to_confirm:
            node_id, _ = self._to_confirm.popitem()
            stream = self._outbound.stream(node_id)
            stream.forget_settled_returns()
            self._engine.cluster.send([node_id], ReturnsAck(stream.first_unacknowledged))

    def _report(self, returned: ReturnedEntry) -> None:
        node_id, entry, offsets = returned
        outbound = self._outbound
        if (batch := batch_in(entry)) is None:
            return
        envelopes = [to for to, _, _, _, _ in batch.rows()]
        lost = Counter(filter(is_returnable, [envelopes[offset] for offset in offsets]))
        age_ms = 1000 * (self._sender.clock() - entry.since)
        for to, count in lost.items():
            if 0 < to.max_age_ms < age_ms:
                outbound.expired += count
                outbound.report(Report("jobs_expired", describe_receiver(to, node_id), count))
                continue
            self._engine.counters["publications_returned"] += count
            outbound.report(Report("lost_returned", node_id, count))
            outbound.report(Report("returned", describe_receiver(to, node_id), count))
            # An `Address` says nothing of whether its client still exists. So a `send` to one is
            # reported, but fails no flush.
            if to.channel:
                for backlog in outbound.backlogs:
                    backlog.on_loss(outbound.stream(node_id), [stand_in(count, entry.since)])
