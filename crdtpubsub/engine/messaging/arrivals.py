"""Finds the local clients for the messages of a received batch."""

from __future__ import annotations

from crdtpubsub.engine.effects import Deliver, Invited, Segment
from crdtpubsub.engine.messaging.invitations import Invitations
from crdtpubsub.engine.replication.replication import Replication
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import ANSWER, INVITE, MESSAGE, REPLY, Batch, Deltas


class Arrivals:
    """Routes at once: a later record of the same frame may end a membership."""

    def __init__(self, replication: Replication) -> None:
        self.unread_ms = 0  # how long the current frame waited for a pause of this node to end
        self._replication = replication
        self._cluster = replication.cluster
        self._invitations = Invitations(replication)

    def receive(
        self, batch: Batch, sender: NodeId, now: float, *, late: bool, legacy_counter: int = 0
    ) -> None:
        cluster, first = self._cluster, batch.envelopes[0]
        if batch.after:
            ahead = Deltas(first.scope, batch.after)
            self._replication.gossip_in(ahead, sender, now, gap_free=False)
            if not late:  # a handshake would show its members only after this message
                cluster.show(sender)
        if late:
            cluster.counters["publications_late"] += len(batch.payloads)
        elif first.kind == INVITE:
            cluster.counters["confirmed_received"] += 1
            meta = batch.payloads[0] if batch.values[0] else None
            took, full = self._invitations.accept(first, meta, sender, now)
            cluster.out.append(Invited(sender, batch.numbers[0], took, full, legacy_counter))
        else:
            age = cluster.inbound.ages.get(sender)
            ages_ms = 0 if age is None else age.waited_ms, self.unread_ms
            cluster.out.append(Deliver(sender, batch, self.route(batch), *ages_ms, legacy_counter))

    def route(self, batch: Batch) -> list[Segment]:
        """Split a batch where its envelope changes, and count its messages."""
        scopes, counters = self._replication.scopes, self._cluster.counters
        envelopes, count = batch.envelopes, len(batch.payloads)
        segments: list[Segment] = []
        start, received = 0, count
        end = count if len(envelopes) == 1 else 1
        while start < count:
            envelope = envelopes[start]
            while end < count and envelopes[end] is envelope:
                end += 1
            state, kind = scopes.get(envelope.scope), envelope.kind
            clients = () if state is None else state.router.clients_for(envelope)
            if kind == MESSAGE:
                if state is not None and state.departed is not None:
                    # Its sender learns of no refusal, and so sends it to no other member.
                    clients = (*dict.fromkeys(clients + state.departed.clients_for(envelope)),)
            elif kind != REPLY:
                received -= end - start
                if kind != ANSWER:
                    counters["confirmed_received"] += end - start
            if not clients and kind < REPLY:
                counters["publications_nobody"] += end - start
            segments.append((envelope, start, end, clients))
            start, end = end, end + 1
        counters["publications_received"] += received
        return segments
