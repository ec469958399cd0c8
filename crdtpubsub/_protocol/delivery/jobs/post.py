"""Sends the records about jobs, and tracks what each node has confirmed.

An acknowledged frame proves little, since the node may still refuse the jobs in it. So an owner
sends a `Sync`, which the node answers behind its reports on all earlier jobs.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.buffers.batch import BATCH_BYTES_MAX
from crdtpubsub._protocol.delivery.buffers.entry import MESSAGES, QueueEntry
from crdtpubsub._protocol.delivery.buffers.sender import ANSWERS_BYTES_MAX, Sender
from crdtpubsub._protocol.delivery.jobs.queue import Partner, Shipment
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership.discovery import patience_s
from crdtpubsub._protocol.trips import ANSWER_TRIPS
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub._protocol.wire.messages import AboutJobs, Demand, Loans, Sync
from crdtpubsub.names import NodeId

RESYNC_AFTER_S: Final = 0.25
"""The state is repeated this long after a loss. A buffer that is still full would drop it again."""

REPORTS_S: Final = 2.0
"""After an outage, the nodes of one host have this long to reconnect and report finished jobs."""

ENTRIES_MAX: Final = 65_536
"""The most job ids or demands that a node can make this one remember in a table, besides jobs."""

BUFFER_SHARE: Final = 4
"""Records may exceed the limit of a send buffer by this multiple of `Config.jobs_bytes_max`, which
covers all jobs that a node can own."""


def entry_for(record: AboutJobs, since: float) -> QueueEntry:
    entry = QueueEntry(encode_record(record), MESSAGES, since)
    entry.messages = 1
    entry.has_jobs = True
    if isinstance(record, Loans) or (isinstance(record, Demand) and record.ends_refusal):
        entry.job_queue = record.queue
    return entry


class Post:
    def __init__(
        self, engine: Engine, sender: Sender, push_changes: Callable[[str], object]
    ) -> None:
        self.me = engine.me
        self.clock = sender.clock
        self.push_changes = push_changes  # of a scope's members; no job may overtake them
        self.partners: dict[NodeId, Partner] = {}
        self.to_self: deque[AboutJobs] = deque()
        self.is_closing = False
        self._engine = engine
        self._sender = sender
        self._patience_s = patience_s(engine.config)
        self._excess_bytes_max = ANSWERS_BYTES_MAX + BUFFER_SHARE * engine.config.jobs_bytes_max

    def partner(self, node_id: NodeId) -> Partner:
        if (partner := self.partners.get(node_id)) is None:
            partner = self.partners[node_id] = Partner(node_id)
        return partner

    def is_linked(self, node_id: NodeId) -> bool:
        return node_id == self.me or node_id in self._sender.bound

    def is_silent(self, partner: Partner) -> bool:
        """Return whether a node that closes should stop waiting for this one."""
        cluster = self._engine.cluster
        if not cluster.is_visible(partner.node) or cluster.has_refused(partner.node):
            return True
        # On a slow link, the question waits behind the jobs that the node is still receiving.
        link = self._sender.link_of(partner.node)
        heard_at = partner.asked_at if link is None else max(partner.asked_at, link.progress_at)
        return self.clock() > heard_at + self._patience_s

    def unacknowledged_bytes(self) -> int:
        """Return how much is on its way to the partners."""
        links = filter(None, map(self._sender.link_of, self.partners))
        in_flight_bytes = sum([link.outbox.in_flight_bytes for link in links])
        return in_flight_bytes + sum(map(self._sender.queued_bytes, self.partners))

    def answer_s(self, node_id: NodeId) -> float:
        """Return how much longer than on one host the answer of a node may take."""
        return ANSWER_TRIPS * self._engine.cluster.round_trips.to(node_id)

    def reports_s(self) -> float:
        """Return how long the nodes may take to report their finished jobs after an outage."""
        return REPORTS_S + self._engine.cluster.round_trips.longest_reconnect_s()

    def record_bytes_max(self, node_id: NodeId) -> int:
        """Return the size of a record that needs no chunks. One lost chunk repeats them all."""
        if (link := self._sender.link_of(node_id)) is None:
            return BATCH_BYTES_MAX
        return link.outbox.batch_bytes(self._engine.config.frame_bytes)

    def send(self, node_id: NodeId, record: AboutJobs, since: float = inf) -> None:
        """Queue a record, even in a full buffer. With `since`, a closing node waits for it."""
        sender = self._sender
        if node_id == self.me:
            self.to_self.append(record)
        elif not sender.has_buffer(node_id):
            self.on_dropped(node_id)
        elif sender.queued_bytes(node_id) > sender.outbox_bytes_max + self._excess_bytes_max:
            self.on_overflow(node_id)  # it keeps asking, but reads no answers
        else:
            sender.seal()
            sender.add_unlimited(node_id, entry_for(record, since))

    def on_overflow(self, node_id: NodeId) -> None:
        """Note that something was dropped because a node has exceeded a limit."""
        self._engine.counters["jobs_overflows"] += 1
        self.on_dropped(node_id)

    def on_dropped(self, node_id: NodeId, after_s: float = RESYNC_AFTER_S) -> None:
        if (partner := self.partners.get(node_id)) is not None:
            partner.resync_at = min(partner.resync_at, self.clock() + after_s)
            self._engine.set_alarm(partner.resync_at)

    def sync(self, partner: Partner) -> None:
        self._sender.seal()  # the open batch may have loans, which belong to this shipment
        shipment = partner.shipment
        partner.unconfirmed.append(shipment)
        partner.shipment = Shipment(shipment.id + 1)
        partner.asked_at = min(partner.asked_at, self.clock())
        shipment.dropped = tuple(partner.to_drop)
        shipment.has_drops |= bool(shipment.dropped)
        partner.to_drop.clear()
        self.send(partner.node, Sync(shipment.id, shipment.dropped, self.is_closing))
