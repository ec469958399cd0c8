"""Outboxes and counters without a `Sender`."""

from __future__ import annotations

from crdtpubsub._protocol.delivery.buffers.budget import Budget
from crdtpubsub._protocol.delivery.buffers.entry import MESSAGES, QueueEntry
from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.buffers.streams import Outbound
from crdtpubsub._protocol.delivery.buffers.window import SendWindow


def publication(record: bytes) -> QueueEntry:
    return QueueEntry(record, MESSAGES, messages=1, publications=1)


def gossip(record: bytes) -> QueueEntry:
    return QueueEntry(record)


def unreported_outbound() -> Outbound:
    return Outbound(lambda _report: None)


def unbound_outbox(
    bytes_max: int,
    credit_bytes: int,
    *,
    outbound: Outbound | None = None,
    budget: Budget | None = None,
) -> Outbox:
    """Return an outbox whose budget is unlimited by default."""
    budget = Budget(1 << 62) if budget is None else budget
    window = SendWindow(credit_bytes)
    return Outbox(bytes_max, window, outbound or unreported_outbound(), budget)
